//! Tests of the order in which a store calls a [`State`].

use std::cell::RefCell;

use super::*;
use crate::machine::Halt;
use crate::task::StoreThread;

const FIRST: RegionId = RegionId::FIRST;

thread_local! {
    static CALLS: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
    /// The next call with this name fails.
    static FAILS: Cell<&'static str> = const { Cell::new("") };
}

fn call(name: &'static str) -> io::Result<()> {
    CALLS.with_borrow_mut(|calls| calls.push(name));
    if FAILS.get() == name { Err(io::Error::other(FAILS.take())) } else { Ok(()) }
}

#[derive(Default)]
struct Traced {
    is_clone: bool,
}

impl Clone for Traced {
    fn clone(&self) -> Traced {
        call("clone").unwrap();
        Traced { is_clone: true }
    }
}

impl Drop for Traced {
    fn drop(&mut self) {
        call("drop").unwrap();
    }
}

impl State for Traced {
    type Answer = ();

    fn apply(&mut self, command: &[u8]) {
        assert!(!self.is_clone && command != b"bad");
        call("apply").unwrap();
    }

    fn end_batch(&mut self) -> io::Result<()> {
        call("end")
    }

    fn save(&self, _: &mut dyn Write) -> io::Result<()> {
        assert!(self.is_clone);
        call("save")
    }

    fn load(_: &mut dyn Read) -> io::Result<Traced> {
        Ok(Traced::default())
    }
}

fn traced() -> StateMachine<Traced> {
    let options = StateOptions { save_bytes: 1000, in_background: false };
    let mut machine = StateMachine::open(SimDisk::new(1).mount(), None, options).unwrap();
    machine.create(Region::first(&[StoreId(1)]));
    CALLS.take();
    machine
}

/// Proposes the commands, and applies them in one batch.
fn batch(machine: &mut StateMachine<Traced>, commands: &[&str]) -> Option<Halt> {
    let first = machine.view().last.index + 1;
    let mut entries = Vec::new();
    for (index, command) in (first..).zip(commands) {
        let waiter = Proposer::new(|outcome| match outcome {
            Ok(_) => call("answer").unwrap(),
            Err(ReplicaError::Unknown(_)) => call("unknown").unwrap(),
            Err(why) => panic!("{why}"),
        });
        machine.proposed(FIRST, LogId::new(1, index), waiter);

        let body = encode(command.as_bytes());
        let data = command::encode(FIRST, Epoch::default(), CommandKind::Application, &body);
        entries.push(Entry::normal(data));
    }
    machine.apply(FIRST, &Run::new(1, first, entries).unwrap().into()).halt
}

#[test]
fn a_batch_ends_before_its_answers_and_a_checkpoint_saves_a_clone() {
    let mut machine = traced();
    batch(&mut machine, &["a", "b"]);
    machine.maintain(MIB);
    assert_eq!(CALLS.take().join(" "), "apply apply end answer answer clone save drop");
}

#[test]
fn a_snapshot_takes_one_clone_which_the_machine_frees() {
    let mut machine = traced();
    let snapshot = machine.snapshot(FIRST).unwrap();
    batch(&mut machine, &["a"]);
    snapshot.write(&mut |_| Ok(())).unwrap();
    snapshot.hash(&mut |_| ()).unwrap();
    drop(snapshot);
    assert_eq!(CALLS.take().join(" "), "clone apply end answer save save");

    machine.maintain(0);
    assert_eq!(CALLS.take(), ["drop"]);
}

#[test]
fn a_batch_that_fails_is_neither_answered_nor_saved() {
    let _mark = StoreThread::mark();
    for (second, cause, calls) in [
        ("bad", "`apply` panicked", "apply unknown unknown"),
        ("b", "`end_batch` has failed", "apply apply end unknown unknown"),
    ] {
        let mut machine = traced();
        FAILS.set("end");
        assert!(batch(&mut machine, &["a", second]).unwrap().why.starts_with(cause));

        machine.maintain(MIB);
        assert!(machine.snapshot(FIRST).is_none());
        machine.shut_down();
        assert_eq!(CALLS.take().join(" "), calls);
    }
}

#[test]
fn a_clone_that_panics_is_tried_again() {
    let _mark = StoreThread::mark();
    let mut machine = traced();
    batch(&mut machine, &["a"]);

    FAILS.set("clone");
    assert_eq!([(); 2].map(|()| machine.snapshot(FIRST).is_some()), [false, true]);

    FAILS.set("clone");
    machine.maintain(MIB);
    assert_eq!(machine.durable(FIRST), 0);
    (0..64).for_each(|_| machine.maintain(MIB));
    assert_eq!(machine.durable(FIRST), 1);
}
