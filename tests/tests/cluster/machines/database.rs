//! A state that is only a handle of a database, and insists on the order of calls.

use std::io::{self, Read, Write};
use std::sync::Arc;

use harness::State;
use harness::trial::trial;
use parking_lot::Mutex;

/// Counts its commands.
#[derive(Debug, Default)]
struct Handle {
    committed: Arc<Mutex<u64>>,
    uncommitted: u64,
    /// What the read transaction of a clone sees.
    reading: Option<u64>,
}

impl Handle {
    fn rows(&self) -> u64 {
        assert_eq!(self.uncommitted, 0, "the batch has not ended");
        self.reading.unwrap_or(*self.committed.lock())
    }
}

impl Clone for Handle {
    fn clone(&self) -> Handle {
        let committed = Arc::clone(&self.committed);
        Handle { committed, uncommitted: 0, reading: Some(self.rows()) }
    }
}

impl PartialEq for Handle {
    fn eq(&self, other: &Handle) -> bool {
        self.rows() == other.rows()
    }
}

impl State for Handle {
    const IS_COMPARABLE: bool = true;

    type Answer = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        assert_eq!(self.reading, None, "a clone gets a command");
        self.uncommitted += 1;
        *self.committed.lock() + self.uncommitted
    }

    fn end_batch(&mut self) -> io::Result<()> {
        assert!(self.uncommitted > 0, "the batch is empty");
        *self.committed.lock() += std::mem::take(&mut self.uncommitted);
        Ok(())
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        write!(out, "{}", self.reading.expect("only a clone is saved"))
    }

    fn load(_: &mut dyn Read) -> io::Result<Handle> {
        unreachable!("a store calls `load_at`")
    }

    fn load_at(&self, _: u64, saved: &mut dyn Read) -> io::Result<Handle> {
        assert_eq!((self.uncommitted, self.reading), (0, None));
        *self.committed.lock() = io::read_to_string(saved)?.parse().map_err(io::Error::other)?;
        Ok(Handle { committed: Arc::clone(&self.committed), ..Handle::default() })
    }
}

#[test]
fn a_state_in_a_database_gets_each_command_once() {
    let report = trial::<Handle>(0..12, |_| Vec::new()).unwrap();
    assert!(report.snapshots > 0 && report.starts > 0, "{report:?}");
}
