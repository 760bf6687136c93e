//! The limit on repeated warnings. The server applies it to all of them. An application's logger may
//! have none, so this crate also applies it to those that a stranger's connections cause.

use std::time::Duration;

/// Each place in the code logs at most this many warnings or errors per [`PERIOD`].
const REPEATS_MAX: u64 = 5;
const PERIOD: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub struct RateLimit {
    began: Option<Duration>,
    /// The messages since `began`, including those that were left out.
    count: u64,
}

impl RateLimit {
    /// Returns what to append to a message, or `None` to leave it out.
    pub fn admit(&mut self, now: Duration) -> Option<String> {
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
        let now = Duration::from_secs(7);

        let logged: Vec<String> = (0..100).filter_map(|_| limit.admit(now)).collect();
        assert_eq!(logged[..4], ["", "", "", ""]);
        assert_eq!(logged[4..], [" (similar messages are left out for up to a minute)"]);

        let later = now + PERIOD;
        assert_eq!(limit.admit(later).unwrap(), " (95 similar messages were left out)");
        assert_eq!(limit.admit(later).unwrap(), "");
    }
}
