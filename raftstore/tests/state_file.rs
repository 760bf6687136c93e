//! Damage to the file in which a [`State`] is saved.

use std::io::{self, Read, Write};

use raftstore::State;
use raftstore::disk::SimDisk;
use raftstore::state::{STATE_FILE, StateMachine, StateOptions};

/// A state that doesn't validate what it loads.
#[derive(Clone, Default)]
struct Unchecked;

impl State for Unchecked {
    type Answer = ();

    fn apply(&mut self, _: &[u8]) {}

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(b"content")
    }

    fn load(_: &mut dyn Read) -> io::Result<Unchecked> {
        Ok(Unchecked)
    }
}

#[test]
fn every_flipped_bit_of_a_state_is_damage() -> io::Result<()> {
    let open = |disk| StateMachine::<Unchecked>::open(disk, None, StateOptions::default());
    let load = |bytes: &[u8]| {
        let disk = SimDisk::new(1).mount();
        disk.create(STATE_FILE)?.write_at(0, bytes)?;
        open(disk).map(drop)
    };
    let mut good = Vec::new();
    open(SimDisk::new(1).mount())?.view().write(&mut good)?;
    load(&good)?;

    for bit in 0..8 * good.len() {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(load(&bad).is_err_and(|why| why.to_string().contains("is damaged")), "bit {bit}");
    }
    Ok(())
}
