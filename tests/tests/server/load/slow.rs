//! The phases with slow checkpoints. `strace` delays the syncs of the thread that writes one.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::thread;
use std::time::Duration;

use harness::processes::{ChildProcess, LONG, wait_for};

use super::clients::{Change, Pair};
use super::readers::Duty;
use super::usage::{field, info};
use super::{LIMIT, Run};

/// A checkpoint syncs each megabyte, so this makes it take longer than a read may.
const DELAY: &str = "inject=fsync,fdatasync:delay_enter=200000";

impl Run {
    /// Leaves gaps, and writes values that can't use them. The checkpoints hold next to nothing.
    pub(super) fn fill_gaps_during_slow_checkpoints(&mut self) {
        self.value_bytes = self.rng.choice([2400, 5000]).unwrap();
        self.add(0.85);
        let share = self.rng.choice([0.3, 0.6]).unwrap();
        self.delete(share);

        self.settled_memory();
        let _slow = self.slow_checkpoints(&[0, 1, 2]);
        self.value_bytes *= 2;
        self.add(0.85 * share - 0.05);

        // A read that waits for a checkpoint fails within this time.
        thread::sleep(Duration::from_secs(6));
    }

    /// Sends entries of a few bytes, each of which copies a large value that a checkpoint holds.
    pub(super) fn append_during_a_slow_checkpoint(&mut self) {
        // The data still fits once each value has its spare quarter, and two copies exceed the bound.
        self.value_bytes = 419_000;
        let (leader, follower) = (self.leader(), (self.leader() + 1) % 3);
        self.clients.use_one_pipeline(self.stores.address(leader), 8);
        self.add(0.72);

        self.settled_memory();
        let slow = self.slow_checkpoints(&[follower]);
        self.readers.expect(follower, Duty::Excused);
        for pairs in self.clients.sample(&mut self.key_rng, 1.0).chunks(8) {
            self.clients.send(pairs.iter().map(|old| Change::Append(*old, 1)));
            thread::sleep(Duration::from_millis(20));
        }

        drop(slow);
        self.readers.expect(follower, Duty::Returning);
    }

    /// Adds values that take this share of the limit.
    fn add(&mut self, share: f64) {
        let pairs = self.new_pairs((share * LIMIT as f64) as usize / (self.value_bytes + 250));
        self.clients.send(pairs.into_iter().map(Change::Set));
    }

    /// Writes until these stores are all in a checkpoint, which is slow while the result exists.
    fn slow_checkpoints(&mut self, stores: &[usize]) -> Vec<ChildProcess> {
        let filler = Pair { id: 0, len: 400_000, byte: 0 };
        let processes = stores.iter().map(|store| info(&self.stores, *store, "process_id"));
        let mut slow: Vec<(u64, Option<ChildProcess>)> = processes.map(|id| (id, None)).collect();

        wait_for("slow checkpoints", LONG, || {
            // `strace` ends with its thread, and the next checkpoint then gets another.
            let mut are_all_slow = true;
            for (store, (process, strace)) in stores.iter().zip(&mut slow) {
                strace.take_if(|strace| strace.ended().is_some());
                let thread = checkpoint_thread(*process);
                are_all_slow &= thread.as_ref().is_some_and(|thread| is_traced(*process, thread));
                if let (None, Some(thread)) = (&strace, thread) {
                    *strace = Some(self.strace(*store, &thread, DELAY));
                }
            }
            if !are_all_slow {
                self.clients.send([Change::Set(filler)].into_iter());
            }
            are_all_slow.then_some(())
        })
        .unwrap();
        slow.into_iter().filter_map(|(_, strace)| strace).collect()
    }

    /// Returns whether `strace` exists, and may attach to a store.
    pub(super) fn can_trace(&self) -> bool {
        let process = info(&self.stores, 0, "process_id");
        let thread = process.to_string();
        Command::new("strace").arg("-V").output().is_ok() && {
            let mut strace = self.strace(0, &thread, "signal=none");
            let verdict =
                || is_traced(process, &thread).then_some(true).or(strace.ended().map(|_| false));
            wait_for("strace", LONG, verdict).unwrap()
        }
    }

    fn strace(&self, store: usize, thread: &str, option: &str) -> ChildProcess {
        let args = ["-qq", "-e", "trace=fsync,fdatasync", "-e", option, "-p", thread];
        let log = self.stores.data(store).with_extension("strace");
        ChildProcess::start(Path::new("strace"), &args.map(Into::into), &log).unwrap()
    }
}

fn is_traced(process: u64, thread: &str) -> bool {
    let status = fs::read_to_string(format!("/proc/{process}/task/{thread}/status"));
    status.is_ok_and(|status| field(&status, "TracerPid") > Some(0))
}

fn checkpoint_thread(process: u64) -> Option<String> {
    let mut threads = fs::read_dir(format!("/proc/{process}/task")).ok()?.flatten();
    let name = |thread: &fs::DirEntry| fs::read_to_string(thread.path().join("comm"));
    let thread = threads.find(|thread| name(thread).is_ok_and(|name| name == "checkpoint\n"))?;
    thread.file_name().into_string().ok()
}
