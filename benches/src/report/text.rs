//! Numbers, lines and tables as text.

use std::fmt::Write as _;

/// Prints one figure.
pub fn print(name: &str, metric: &str, value: f64, unit: &str) {
    let digits = match value.abs() {
        size if size >= 1000.0 => 0,
        size if size >= 10.0 => 2,
        _ => 4,
    };
    println!("{name}\t{metric}\t{value:.digits$}\t{unit}");
}

/// Returns a positive number with three significant digits, and with commas between thousands.
pub(crate) fn rounded(value: f64) -> String {
    if value <= 0.0 || !value.is_finite() {
        return value.to_string();
    }

    let last_digit = value.log10().floor() - 2.0;
    if last_digit < 0.0 {
        return format!("{value:.*}", -last_digit as usize);
    }
    let step = 10f64.powf(last_digit);
    let mut digits = format!("{:.0}", (value / step).round() * step);
    for at in (1..digits.len().saturating_sub(2)).rev().step_by(3) {
        digits.insert(at, ',');
    }
    digits
}

/// Returns the unit in which to print a time, and its length in nanoseconds.
pub(super) fn unit_for(nanos: f64) -> (&'static str, f64) {
    match nanos {
        ..1e3 => ("ns", 1.0),
        ..1e6 => ("µs", 1e3),
        _ => ("ms", 1e6),
    }
}

/// Splits a part of a benchmark's name, such as `rtt0.5`, before its number.
pub(super) fn split_number(part: &str) -> (&str, &str) {
    part.split_at(part.find(|c: char| c.is_ascii_digit()).unwrap_or(part.len()))
}

/// Puts a part of a benchmark's name into words.
pub(super) fn in_words(part: &str) -> String {
    match split_number(part) {
        ("n", nodes) => format!("{nodes} nodes"),
        ("p", bytes) => format!("{bytes} B"),
        ("b", entries) => format!("batches of {entries}"),
        ("c" | "w", requests) => format!("{requests} in flight"),
        ("rtt", millis) => format!("round trip {millis} ms"),
        ("rate", writes) => format!("{writes} per second"),
        ("model", millis) => format!("simulated syncs of {millis} ms"),
        ("d", depth) => format!("pipelines of {depth}"),
        ("k", keys) => format!("{keys} keys"),
        ("direct" | "written", _) => format!("--wal {part}"),
        ("own", _) => "a directory each".to_owned(),
        ("new", _) => "new logs".to_owned(),
        _ => part.to_owned(),
    }
}

/// Returns a table whose first row is its header, followed by an empty line. The columns are
/// padded, so that it is also readable in a terminal.
pub(crate) fn markdown(rows: &[Vec<String>]) -> String {
    let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
    let widths: Vec<usize> = (0..rows[0].len()).filter_map(width).collect();
    let rule = widths
        .iter()
        .enumerate()
        .map(|(column, width)| "-".repeat(width - 1) + if column == 0 { "-" } else { ":" });
    let rule: Vec<String> = rule.collect();

    let mut text = String::new();
    for row in [&rows[0], &rule].into_iter().chain(&rows[1..]) {
        let _ = write!(text, "| {:<1$} |", row[0], widths[0]);
        for (field, width) in row.iter().zip(&widths).skip(1) {
            let _ = write!(text, " {field:>width$} |");
        }
        text.push('\n');
    }
    text + "\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_three_significant_digits() {
        let values = [0.0, 0.12345, 12.34, 123.4, 3456.0, 129_499.0, 999_999.0, 24_949_000.0];
        let expected = ["0", "0.123", "12.3", "123", "3,460", "129,000", "1,000,000", "24,900,000"];
        assert_eq!(values.map(rounded), expected);
    }
}
