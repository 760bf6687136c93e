//! Notices a call of a node that doesn't return. Nothing can interrupt it, so a second thread reports it.

use std::io::Write;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use raftkv_check::time::Time;

pub const HANG: &str = "Every call returns";

/// We count looks instead of reading a clock, so that a pause in a debugger is no hang.
const LOOKS_MAX: u32 = 50;
const LOOK_PERIOD: Duration = Duration::from_millis(100);

/// That of a program's main thread.
const STACK_BYTES: usize = 8 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CurrentCall {
    pub(super) seed: u64,
    pub(super) node: u64,
    pub(super) method: &'static str,
    pub(super) time: Time,
}

/// The call that is running, if any, and the number of calls so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Watch(Arc<Mutex<(Option<CurrentCall>, u64)>>);

impl Watch {
    pub(super) fn set(&self, call: Option<CurrentCall>) {
        let mut state = self.0.lock().expect("no holder panics");
        *state = (call, state.1 + 1);
    }

    /// Runs `work` on a thread of its own. If a call hangs, that thread is left behind.
    pub(super) fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, CurrentCall> {
        let (alive, ended) = mpsc::channel();
        let builder = thread::Builder::new().name(raftkv_record::page::test_name());
        let worker = builder.stack_size(STACK_BYTES).spawn(move || {
            let _alive = alive;
            work()
        });
        let worker = worker.expect("the system has another thread");

        self.wait(&ended)?;
        Ok(worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    }

    /// Watches the caller's own thread until the result is dropped. A hang then ends the process,
    /// since only the thread of a test can make that test fail.
    pub(super) fn guard(&self, advice: String) -> Sender<()> {
        let (watch, (alive, ended)) = (self.clone(), mpsc::channel());
        thread::spawn(move || {
            if let Err(call) = watch.wait(&ended) {
                // The test runner would swallow an `eprintln!`.
                let _ = writeln!(std::io::stderr(), "\n{}", call.report(&advice));
                std::process::exit(101);
            }
        });
        alive
    }

    /// Waits until the sender of `ended` is dropped, or a call hangs.
    fn wait(&self, ended: &Receiver<()>) -> Result<(), CurrentCall> {
        let (mut last, mut looks) = ((None, 0), 0);
        while ended.recv_timeout(LOOK_PERIOD) == Err(RecvTimeoutError::Timeout) {
            let state = *self.0.lock().expect("no holder panics");
            looks = if state == last { looks + 1 } else { 0 };
            last = state;
            if let (Some(call), _) = state
                && looks == LOOKS_MAX
            {
                return Err(call);
            }
        }
        Ok(())
    }
}

impl CurrentCall {
    pub(super) fn report(&self, advice: &str) -> String {
        let CurrentCall { seed, node, method, time } = self;
        format!(
            "broken: {HANG}\n  at {} ms, n{node} hangs in `{method}`: it hasn't returned within {:?}\n\
             seed {seed}{advice}",
            time / 1000,
            LOOKS_MAX * LOOK_PERIOD,
        )
    }
}
