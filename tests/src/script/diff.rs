//! Line-by-line differences between two outputs.

use similar::{Algorithm, Change, ChangeTag, capture_diff_slices};

/// Unchanged lines shown around a change.
const CONTEXT: usize = 3;

/// Compares two texts. Lines with `-` are missing from `actual`, and those with `+` are new.
pub(crate) fn diff(expected: &str, actual: &str) -> String {
    let a: Vec<&str> = expected.lines().collect();
    let b: Vec<&str> = actual.lines().collect();
    let ops = capture_diff_slices(Algorithm::Myers, &a, &b);
    render(&Vec::from_iter(ops.iter().flat_map(|op| op.iter_changes(&a, &b))))
}

fn render(lines: &[Change<&str>]) -> String {
    let is_near_change = |at: usize| {
        let from = at.saturating_sub(CONTEXT);
        let to = (at + CONTEXT + 1).min(lines.len());
        lines[from..to].iter().any(|line| line.tag() != ChangeTag::Equal)
    };
    let mut out = String::new();
    let mut skipping = false;
    for (at, line) in lines.iter().enumerate() {
        if is_near_change(at) {
            out += &format!("{} {}\n", line.tag(), line.value());
        } else if !skipping {
            out.push_str("  ...\n");
        }
        skipping = !is_near_change(at);
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shows_changes_with_context() {
        let expected = "1\n2\n3\n4\n5\n6\nold\n7\n8\n9\n10\n";
        let actual = "1\n2\n3\n4\n5\n6\nnew\nmore\n7\n8\n9\n10\n";
        assert_eq!(
            diff(expected, actual),
            "  ...\n  4\n  5\n  6\n- old\n+ new\n+ more\n  7\n  8\n  9\n  ...\n"
        );
    }

    #[test]
    fn finds_removed_and_added_lines() {
        assert_eq!(diff("a\nb\nc\n", "a\nc\n"), "  a\n- b\n  c\n");
        assert_eq!(diff("a\nc\n", "a\nb\nc\n"), "  a\n+ b\n  c\n");
        assert_eq!(diff("", "a\n"), "+ a\n");
        assert_eq!(diff("x\nb\ny\nd\n", "b\nz\nd\nw\n"), "- x\n  b\n- y\n+ z\n  d\n+ w\n");
    }
}
