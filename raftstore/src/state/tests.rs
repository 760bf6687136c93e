//! Tests of when the state is saved, and of the space reserved for that.

mod order;
mod power;

use std::cell::Cell;
use std::time::Duration;

use raft::{Entry, Index, Run};

use super::*;
use crate::command::{self, CommandKind};
use crate::disk::SimDisk;
use crate::disk::sim::Fault;
use crate::machine::Machine;
use crate::region::{Epoch, RegionId, StoreId};

const MIB: u64 = 1 << 20;

thread_local! {
    static FAILS_NEXT_SAVE: Cell<bool> = const { Cell::new(false) };
    static DURABLE_INDEX: Cell<u64> = const { Cell::new(0) };
}

#[derive(Clone, Default)]
struct Appended(Vec<u8>);

impl State for Appended {
    type Answer = ();

    fn apply(&mut self, command: &[u8]) {
        self.0.extend(command);
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        if FAILS_NEXT_SAVE.take() {
            return Err(io::Error::other("not now"));
        }
        out.write_all(&self.0)
    }

    fn load(saved: &mut dyn Read) -> io::Result<Appended> {
        let mut all = Vec::new();
        saved.read_to_end(&mut all)?;
        Ok(Appended(all))
    }

    fn durable_index(&self) -> u64 {
        DURABLE_INDEX.get()
    }
}

fn open(drive: &SimDisk) -> StateMachine<Appended> {
    open_with(drive, StateOptions { save_bytes: 3 * MIB, in_background: false })
}

fn open_with(drive: &SimDisk, options: StateOptions) -> StateMachine<Appended> {
    let mut machine = StateMachine::open(drive.mount(), None, options).expect("it opens");
    machine.create(Region::first(&[StoreId(1)]));
    machine
}

/// Applies a command of 1 MiB that was already in the log on startup. Returns the last saved entry.
fn replay(machine: &mut StateMachine<Appended>) -> Index {
    let body = encode(&vec![7; MIB as usize]);
    let data = command::encode(RegionId::FIRST, Epoch::default(), CommandKind::Application, &body);
    let run = Run::new(1, machine.view().last.index + 1, [Entry::normal(data)]).expect("an entry");
    let effects = machine.apply(RegionId::FIRST, &run.into());
    assert_eq!(effects.halt, None);

    machine.maintain(0);
    machine.durable(RegionId::FIRST)
}

#[test]
fn a_stop_only_saves_if_that_spares_the_next_start_much_time() {
    for (replay_ms, save_ms, own_index, saves) in
        [(999, 0, 0, false), (1000, 500, 0, true), (9000, 5000, 0, false), (9000, 0, 1, false)]
    {
        let mut machine = open(&SimDisk::new(1));
        replay(&mut machine);
        machine.costs.replay = Duration::from_millis(replay_ms);
        machine.costs.save = Duration::from_millis(save_ms);
        DURABLE_INDEX.set(own_index);

        machine.stopped_cleanly();
        assert_eq!(machine.durable(RegionId::FIRST) == 1, saves, "{replay_ms}, {save_ms}");
        assert_eq!(machine.costs.replay.is_zero(), saves);
    }
}

#[test]
fn entries_from_before_a_restart_count_towards_the_next_save() {
    let mut machine = open(&SimDisk::new(1));
    assert_eq!([(); 7].map(|()| replay(&mut machine)), [0, 0, 3, 3, 3, 6, 6]);
}

#[test]
fn the_reserved_space_is_enough_to_save() {
    let drive = SimDisk::new(1);
    let mut machine = open(&drive);
    for count in 1..=4 {
        replay(&mut machine);
        assert!(machine.checkpoint_bytes() > count * MIB);
    }
    drop(machine);

    let file = drive.content(STATE_FILE).expect("it was saved");
    assert_eq!(open(&drive).checkpoint_bytes(), file.len() as u64);
}

#[test]
fn no_space_is_reserved_again_for_a_file_that_has_just_been_renamed() {
    let drive = SimDisk::new(1);
    drive.set_capacity(Some(4 * MIB));
    let mut machine = open_with(&drive, StateOptions::default());
    assert_eq!(replay(&mut machine), 0, "the save has only begun");

    let is_renamed = (0..60_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        drive.content(STATE_FILE).is_some()
    });

    assert!(is_renamed);
    assert!((MIB / 2..3 * MIB / 2).contains(&machine.checkpoint_bytes()), "one file, not two");
}

#[test]
fn a_small_disk_leads_to_an_early_save_and_a_short_log() {
    let drive = SimDisk::new(1);
    drive.set_capacity(Some(4 * MIB));
    let mut machine = open(&drive);
    assert_eq!(replay(&mut machine), 1);
    assert!(machine.log_bytes_max() < MIB);
}

#[test]
fn a_small_state_is_saved_while_the_log_is_short() {
    let options = StateOptions { in_background: false, ..StateOptions::default() };
    let mut machine = open_with(&SimDisk::new(1), options);

    let mut saves = [(); 24].map(|()| replay(&mut machine)).to_vec();
    saves.dedup();
    assert_eq!(saves, [0, 8, 24], "after 8 MiB, and then after twice the size of the state");
}

#[test]
fn a_large_state_is_saved_by_its_size_unless_the_user_has_set_a_limit() {
    let default = StateOptions { in_background: false, ..StateOptions::default() };
    let limited = StateOptions { save_bytes: 64 * MIB, ..default };
    for (options, interval) in [(default, 80 * MIB), (limited, 64 * MIB)] {
        let mut machine = open_with(&SimDisk::new(1), options);
        (0..40).for_each(|_| _ = replay(&mut machine));
        machine.maintain(u64::MAX);
        assert_eq!(replay(&mut machine), 40);
        assert_eq!(machine.spare_log_bytes() / MIB, interval / MIB - 8);

        machine.maintain(interval - 1);
        assert_eq!(machine.durable(RegionId::FIRST), 40);
        machine.maintain(interval + MIB);
        assert_eq!(machine.durable(RegionId::FIRST), 41);
    }
}

#[test]
fn a_save_that_did_not_fit_is_retried_as_soon_as_there_is_space() {
    let drive = SimDisk::new(1);
    drive.set_capacity(Some(MIB / 2));
    let mut machine = open(&drive);
    assert_eq!(replay(&mut machine), 0);

    drive.set_capacity(None);
    machine.maintain(0);
    assert_eq!(machine.durable(RegionId::FIRST), 1);
}

#[test]
fn a_save_that_the_state_has_failed_is_tried_again() {
    let mut machine = open(&SimDisk::new(1));
    FAILS_NEXT_SAVE.set(true);
    assert_eq!([(); 4].map(|()| replay(&mut machine)), [0; 4]);

    (0..64).for_each(|_| machine.maintain(0));
    assert_eq!(machine.durable(RegionId::FIRST), 4);
}

#[test]
fn a_failed_write_of_the_file_is_tried_again_but_no_failed_sync() {
    let is_fatal = |operation| {
        let drive = SimDisk::new(1);
        let (image, disk) =
            (Image { view: open(&drive).view().clone(), version: 0 }, drive.mount());
        drive.fail(operation, Fault::Error);
        matches!(image.save(&*disk, &drop).expect_err("it fails"), file::SaveError::Fatal(_))
    };
    // Create, write, sync, rename, and sync the directory.
    assert_eq!([0, 1, 2, 3, 4].map(is_fatal), [false, false, true, true, true]);
}

#[test]
fn a_failed_save_gives_no_hash_that_could_condemn_the_store() {
    let state = open(&SimDisk::new(1)).snapshot(RegionId::FIRST).expect("it runs");
    FAILS_NEXT_SAVE.set(true);
    assert_eq!([(); 2].map(|()| state.hash(&mut |_| ()).is_some()), [false, true]);
}
