//! The time of a test run, and time limits on the command line.

use std::time::Duration;

/// Microseconds since the start of the run.
pub type Time = u64;

pub const fn ms(milliseconds: u64) -> Time {
    milliseconds * 1000
}

/// Parses a duration such as `500ms`, `90s` or `10m`. Numbers without a unit are in seconds.
pub fn duration(text: &str) -> Result<Duration, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let number: u64 = digits.parse().map_err(|_| format!("{text:?} is not a duration"))?;
    let unit = match &text[digits.len()..] {
        "ms" => 1,
        "" | "s" => 1_000,
        "m" => 60_000,
        unit => return Err(format!("unknown unit {unit:?}: ms, s or m")),
    };
    let millis = number.checked_mul(unit).ok_or_else(|| format!("{text:?} is too long"))?;
    Ok(Duration::from_millis(millis))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_have_a_unit_or_are_seconds() {
        let read = |text| duration(text).map(|duration| duration.as_millis());
        assert_eq!(
            [read("7ms"), read("7"), read("7s"), read("7m")],
            [7, 7000, 7000, 420_000].map(Ok)
        );
        for wrong in ["", "s", "-1s", "1.5s", "7h", "18446744073709551615m"] {
            assert!(duration(wrong).is_err(), "{wrong}");
        }
    }
}
