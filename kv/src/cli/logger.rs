//! The program's log. Each message is one printable line, and repeated warnings are limited.

use std::collections::HashMap;
use std::time::Instant;

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;
use raftstore::rate_limit::RateLimit;

use super::output::Console;
use super::systemd;
use crate::text;

/// Sends the log to `console`, unless the process already has a logger. The level can be changed
/// later with [`log::set_max_level`].
pub(super) fn install(console: Console, level: LevelFilter) {
    let lines = env_logger::Builder::new()
        .filter_level(LevelFilter::Trace)
        .format_timestamp_millis()
        .target(env_logger::Target::Pipe(Box::new(console)))
        .build();
    let logger = Logger { lines, began: Instant::now(), places: Mutex::default() };
    if log::set_boxed_logger(Box::new(logger)).is_ok() {
        log::set_max_level(level);
    }
}

/// A file and a line.
type Place = (Option<&'static str>, Option<u32>);

struct Logger {
    lines: env_logger::Logger,
    began: Instant,
    /// By place, because repeated messages differ in details such as a client's port.
    places: Mutex<HashMap<Place, RateLimit>>,
}

impl Log for Logger {
    fn enabled(&self, _: &Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &Record<'_>) {
        let mut remark = String::new();
        if record.level() <= Level::Warn {
            let place = (record.file_static(), record.line());
            match self.places.lock().entry(place).or_default().admit(self.began.elapsed()) {
                Some(text) => remark = text,
                None => return,
            }
        }

        let mut message = text::one_line(&record.args().to_string());
        // Other levels report on the copies themselves, such as that a reload has found no change.
        if record.level() <= Level::Warn {
            message = systemd::name_originals(&message);
        }
        // The libraries apply the same limit to a few warnings.
        let remark = if message.ends_with(&remark) { "" } else { &remark };
        let mut line = Record::builder();
        line.metadata(record.metadata().clone());
        self.lines.log(&line.args(format_args!("{message}{remark}")).build());
    }

    fn flush(&self) {}
}
