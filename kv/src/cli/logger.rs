//! The program's log. Each message is one printable line, and repeated warnings are limited.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use log::{Level, LevelFilter, Log, Metadata, Record};
use parking_lot::Mutex;

use super::output::Console;
use crate::text;

/// Each place in the code logs at most this many warnings or errors per [`PERIOD`].
const REPEATS_MAX: u64 = 5;
const PERIOD: Duration = Duration::from_secs(60);

/// Sends the log to `console`, unless the process already has a logger. The level can be changed
/// later with [`log::set_max_level`].
pub(super) fn install(console: Console, level: LevelFilter) {
    let lines = env_logger::Builder::new()
        .filter_level(LevelFilter::Trace)
        .format_timestamp_millis()
        .target(env_logger::Target::Pipe(Box::new(console)))
        .build();
    if log::set_boxed_logger(Box::new(Logger { lines, places: Mutex::default() })).is_ok() {
        log::set_max_level(level);
    }
}

/// A file and a line.
type Place = (Option<&'static str>, Option<u32>);

struct Logger {
    lines: env_logger::Logger,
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
            match self.places.lock().entry(place).or_default().admit(Instant::now()) {
                Some(text) => remark = text,
                None => return,
            }
        }

        let message = text::one_line(&record.args().to_string());
        let mut line = Record::builder();
        line.metadata(record.metadata().clone());
        self.lines.log(&line.args(format_args!("{message}{remark}")).build());
    }

    fn flush(&self) {}
}

#[derive(Default)]
struct RateLimit {
    began: Option<Instant>,
    /// The messages since `began`, including those that were left out.
    count: u64,
}

impl RateLimit {
    /// Returns what to append to a message, or `None` to leave it out.
    fn admit(&mut self, now: Instant) -> Option<String> {
        let mut left_out = 0;
        if self.began.is_none_or(|began| now >= began + PERIOD) {
            left_out = self.count.saturating_sub(REPEATS_MAX);
            *self = RateLimit { began: Some(now), count: 0 };
        }

        self.count += 1;
        match self.count {
            _ if left_out > 0 => Some(format!(" ({left_out} similar messages were left out)")),
            ..REPEATS_MAX => Some(String::new()),
            REPEATS_MAX => Some(" (similar messages are left out for up to a minute)".to_owned()),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeats_are_left_out_and_counted() {
        let mut limit = RateLimit::default();
        let now = Instant::now();

        let logged: Vec<String> = (0..100).filter_map(|_| limit.admit(now)).collect();
        assert_eq!(logged[..4], ["", "", "", ""]);
        assert_eq!(logged[4..], [" (similar messages are left out for up to a minute)"]);

        let later = now + PERIOD;
        assert_eq!(limit.admit(later).unwrap(), " (95 similar messages were left out)");
        assert_eq!(limit.admit(later).unwrap(), "");
    }
}
