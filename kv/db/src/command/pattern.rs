//! Patterns for keys.
//!
//! `SCAN MATCH`, `KEYS` and `CONFIG GET` accept patterns. `*` matches any number of bytes and `?` a
//! single one. `[abc]` and `[a-z]` match one of the given bytes, and `[^a]` any other. If the
//! closing bracket is missing, the class ends with the pattern. `\` escapes the next character.
//! Patterns match bytes, not characters.

use bytes::Bytes;
use memchr::memmem;

use crate::command::KEY_BYTES_MAX;

/// For a single reply. This many steps take about 40 ms, and all other clients have to wait.
pub const STEPS_MAX: usize = 16 << 20;

/// For longer keys, we use a faster search for text without wildcards.
const SHORT_BYTES: usize = 64;

/// Returns whether the pattern matches, or `None` if this takes too long. The steps are
/// subtracted from `steps`.
///
/// On a mismatch, we only ever need to go back to the last `*`, so the number of steps is at most
/// `pattern × text` (or `pattern + text` for parts without wildcards).
pub fn matches(pattern: &[u8], text: &[u8], steps: &mut usize) -> Option<bool> {
    if text.is_empty() {
        // Special case from Redis: `**` doesn't match an empty key.
        return Some(pattern.is_empty() || pattern == b"*");
    }
    let (mut p, mut t) = (0, 0);
    // After a mismatch, go back to the last star and try again one byte later.
    let mut retry: Option<(usize, usize)> = None;
    while t < text.len() {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            retry = Some((p, t));
            let rest = &text[t..];
            let plain = literal_prefix(&pattern[p..]);
            *steps = steps.checked_sub(1 + plain.len())?;
            match pattern.get(p + plain.len()) {
                None => return Some(rest.ends_with(plain)),
                Some(b'*') if rest.len() > SHORT_BYTES => {
                    let found = memmem::find(rest, plain);
                    *steps = steps.checked_sub(24 + found.unwrap_or(rest.len()) / 8)?;
                    let Some(at) = found else { return Some(false) };
                    (p, t) = (p + plain.len(), t + at + plain.len());
                }
                Some(_) => {}
            }
            continue;
        }
        let (fits, next) = one(pattern, p, text[t]);
        *steps = steps.checked_sub(1 + next - p)?;
        if fits {
            (p, t) = (next, t + 1);
            continue;
        }
        let Some((star, from)) = retry else { return Some(false) };
        (p, t) = (star, from + 1);
        retry = Some((star, t));
    }
    let rest = &pattern[p..];
    let stars = rest.iter().take_while(|&&b| b == b'*').count();
    *steps = steps.checked_sub(stars)?;
    Some(stars == rest.len())
}

/// Matches a byte against the pattern at position `p`, and also returns the next position.
fn one(pattern: &[u8], p: usize, byte: u8) -> (bool, usize) {
    match pattern.get(p..).unwrap_or_default() {
        [] => (false, p),
        [b'?', ..] => (true, p + 1),
        [b'[', ..] => set(pattern, p + 1, byte),
        [b'\\', literal, ..] => (*literal == byte, p + 2),
        [literal, ..] => (*literal == byte, p + 1),
    }
}

fn set(pattern: &[u8], mut p: usize, byte: u8) -> (bool, usize) {
    let negated = pattern.get(p) == Some(&b'^');
    p += usize::from(negated);
    let mut found = false;
    loop {
        match pattern.get(p..).unwrap_or_default() {
            [] => break,
            [b']', ..] => {
                p += 1;
                break;
            }
            [b'\\', literal, ..] => {
                found |= *literal == byte;
                p += 2;
            }
            [from, b'-', to, ..] => {
                found |= (*from.min(to)..=*from.max(to)).contains(&byte);
                p += 3;
            }
            [literal, ..] => {
                found |= *literal == byte;
                p += 1;
            }
        }
    }
    (found != negated, p)
}

/// Returns the range in which keys could match the pattern.
#[must_use]
pub fn bounds(pattern: &[u8]) -> (Bytes, Bytes) {
    let prefix = literal_prefix(pattern);
    let prefix = &prefix[..prefix.len().min(KEY_BYTES_MAX)];
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            break;
        }
    }
    (Bytes::copy_from_slice(prefix), end.into())
}

fn literal_prefix(pattern: &[u8]) -> &[u8] {
    let special = |b: &u8| matches!(b, b'*' | b'?' | b'[' | b'\\');
    &pattern[..pattern.iter().position(special).unwrap_or(pattern.len())]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn matched(pattern: &str, text: &str) -> Option<bool> {
        matches(pattern.as_bytes(), text.as_bytes(), &mut STEPS_MAX.clone())
    }

    fn check(pattern: &str, yes: &[&str], no: &[&str]) {
        for text in yes {
            assert_eq!(matched(pattern, text), Some(true), "{pattern} {text}");
        }
        for text in no {
            assert_eq!(matched(pattern, text), Some(false), "{pattern} {text}");
        }
    }

    #[test]
    fn each_element() {
        check("", &[""], &["a"]);
        check("*", &["", "a", "abc"], &[]);
        check("**", &["a", "abc"], &[""]);
        check("h?llo", &["hello", "hallo"], &["hllo", "heello"]);
        check("h*llo", &["hllo", "heeello"], &["hell"]);
        check("h[ae]llo", &["hello", "hallo"], &["hillo"]);
        check("h[^e]llo", &["hallo"], &["hello"]);
        check("h[a-c]llo", &["hallo", "hcllo"], &["hdllo"]);
        check("h[c-a]llo", &["hbllo"], &["hdllo"]);
        check(r"h\*llo", &["h*llo"], &["hello"]);
        check(r"[\]]", &["]"], &["\\"]);
        check("[ab", &["a"], &["c"]);
        check("a**b*", &["ab", "axxb", "abab"], &["ba"]);
        check("*abc*abd", &["abcabd", "xabcabcxabd"], &["abcab"]);
        check(r"a\", &[r"a\"], &["a"]);
    }

    #[test]
    fn long_texts_match_as_short_ones_do() {
        let long = "y".repeat(2 * SHORT_BYTES);
        let (yes, no) = (format!("{long}abc{long}abd{long}"), format!("{long}abd{long}abc{long}"));
        check("*abc*abd*", &[&yes], &[&no]);
        check("y*abc**abd*y", &[&yes], &[&no]);
        check("*a[b]c*abd*", &[&yes], &[&no]);
    }

    /// Returns the number of steps needed, or `None` if it exceeds the limit.
    fn steps(pattern: &[u8], text: &[u8], fits: bool) -> Option<usize> {
        let mut left = STEPS_MAX;
        assert_eq!(matches(pattern, text, &mut left)?, fits);
        Some(STEPS_MAX - left)
    }

    #[test]
    fn plain_parts_take_one_pass() {
        let (text, plain) = (vec![b'a'; 65_000], [&vec![b'a'; 32_000][..], b"b"].concat());
        for pattern in [[b"*", &plain[..]].concat(), [b"*", &plain[..], b"*"].concat()] {
            assert!(steps(&pattern, &text, false).is_some_and(|steps| steps < 100_000));
        }
        let pattern = [b"*", &plain[..], b"*c"].concat();
        let text = [&text[..], b"bc"].concat();
        assert!(steps(&pattern, &text, true).is_some_and(|steps| steps < 200_000));
        let stars = b"*a".repeat(5000);
        assert!(steps(&stars, &[b'b'; 10_000], false).is_some_and(|steps| steps < 10_000));
    }

    /// Ranges like `[a-z]` take time as well.
    #[test]
    fn no_pattern_exceeds_the_step_limit() {
        let text = vec![b'a'; 65_000];
        let many = |element: &[u8]| [b"*", &element.repeat(32_000)[..], b"b*"].concat();
        let set = [b"*[", &vec![b'c'; 32_000][..], b"]*"].concat();
        for pattern in [many(b"?"), many(b"[a]"), many(b"\\a"), set] {
            assert_eq!(steps(&pattern, &text, false), None);
        }
    }

    #[test]
    fn the_prefix_ends_at_the_first_special_byte() {
        assert_eq!(literal_prefix(b"user:*"), b"user:");
        assert_eq!(literal_prefix(b"plain"), b"plain");
        assert_eq!(literal_prefix(b"?x"), b"");
    }
}
