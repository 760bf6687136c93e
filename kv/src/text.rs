//! Makes text from outside safe to show, and reads values as people write them.

use std::borrow::Cow;
use std::time::Duration;

/// Longer text loses its middle, since an error has its subject first and its advice last.
const LINE_BYTES_MAX: usize = 2000;

/// Returns the text as a single line of limited length, with control characters escaped.
pub(crate) fn one_line(text: &str) -> String {
    escape(&shorten(text, LINE_BYTES_MAX), &[])
}

/// Escapes control characters, other than newlines and tabs.
pub(crate) fn printable(text: &str) -> String {
    escape(text, &['\n', '\t'])
}

/// Returns a value that an error can quote.
pub(crate) fn excerpt(value: &[u8]) -> String {
    const BYTES_MAX: usize = 128;
    escape(&String::from_utf8_lossy(&value[..value.len().min(BYTES_MAX)]), &[])
}

fn shorten(text: &str, bytes_max: usize) -> Cow<'_, str> {
    if text.len() <= bytes_max {
        return text.into();
    }
    let start = &text[..text.floor_char_boundary(bytes_max / 2)];
    let end = &text[text.ceil_char_boundary(text.len() - bytes_max / 2)..];
    format!("{start}[...]{end}").into()
}

fn escape(text: &str, kept: &[char]) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        if is_control(c) && !kept.contains(&c) {
            out.extend(c.escape_default());
        } else {
            out.push(c);
        }
    }
    out
}

/// Matches control characters, including the invisible ones that break or reorder a line.
pub(crate) fn is_control(c: char) -> bool {
    c.is_control()
        || matches!(c, '\u{200b}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}' | '\u{feff}')
}

/// Parses a size. As in Redis, `k`, `m` and `g` are powers of 1000, and `kb`, `mb` and `gb` are
/// powers of 1024. So are `Ki` and `KiB`.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let text = text.trim();
    let config = parse_size::Config::new();
    let config = if text.ends_with(['b', 'B']) { config.with_binary() } else { config };
    match config.parse_size(text) {
        // A fraction must not turn into 0, which often means "no limit".
        Ok(0) if text.contains(|c| matches!(c, '1'..='9')) => Err("less than a byte".to_owned()),
        Ok(bytes) => Ok(bytes),
        Err(_) => Err("not a valid size; use e.g. 512mb, 512Mi or 1.5gb".to_owned()),
    }
}

/// Parses a duration such as `500ms` or `1m30s`. A bare number counts in `unit`.
pub(crate) fn duration(text: &str, unit: Duration) -> Result<Duration, String> {
    let text = text.trim();
    let parsed = match text.parse::<f64>() {
        Ok(number) => Duration::try_from_secs_f64(number * unit.as_secs_f64()).ok(),
        // Otherwise, `5M` would be five months.
        Err(_) => humantime::parse_duration(&text.to_ascii_lowercase()).ok(),
    };
    parsed.ok_or_else(|| "not a valid duration; use e.g. 500ms, 30s or 5m".to_owned())
}

pub(crate) fn log_level(text: &str) -> Result<log::LevelFilter, String> {
    let text = text.trim().to_ascii_lowercase();
    let name = match text.as_str() {
        "warning" => "warn",
        "notice" => "info",
        "verbose" => "debug",
        "none" | "nothing" => "off",
        name => name,
    };
    name.parse().map_err(|_| "use off, error, warn, info, debug or trace".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let text = "a\0\x1b[2J\u{9b}\u{202e}\r\nü";
        assert_eq!(one_line(text), r"a\u{0}\u{1b}[2J\u{9b}\u{202e}\r\nü");
        assert_eq!(printable("a\x08\n\tb"), "a\\u{8}\n\tb");
        assert_eq!(excerpt(b"\x07\xff"), "\\u{7}\u{fffd}");
    }

    #[test]
    fn long_text_keeps_its_start_and_its_end() {
        let line = one_line(&format!("start{}end", "€".repeat(1 << 20)));
        assert!(line.len() <= LINE_BYTES_MAX + 5, "{}", line.len());
        assert!(line.starts_with("start€") && line.ends_with("€end"));
        assert_eq!(excerpt(&[b'x'; 1000]).len(), 128);
    }

    #[test]
    fn sizes_have_the_units_of_redis_and_of_kubernetes() {
        for (text, bytes) in [
            ("0", 0),
            ("0gb", 0),
            ("20m", 20_000_000),
            ("512Mi", 512 << 20),
            (" 512 MB\r", 512 << 20),
            ("1GiB", 1 << 30),
            ("1.5gb", 3 << 29),
            ("1tb", 1 << 40),
        ] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for text in ["", "gb", "-1", "1,5gb", "0.1", "50%", "99999999999gb"] {
            assert!(size(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_duration_without_a_unit_has_that_of_its_option() {
        let millis = |text| duration(text, Duration::from_millis(1)).map(|it| it.as_millis());
        for (text, expected) in
            [("300", 300), ("500ms", 500), ("1.5s", 1500), ("2 S", 2000), ("1M30s", 90_000)]
        {
            assert_eq!(millis(text), Ok(expected), "{text}");
        }
        for text in ["", "-1", "nan", "inf", "soon", "1,5s"] {
            assert!(millis(text).is_err(), "{text}");
        }
    }
}
