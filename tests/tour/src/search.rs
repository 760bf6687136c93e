//! Finds the lines that are most like an old excerpt, by their edit distance from it.

use std::ops::Range;

use crate::{Place, Sources};

// What each difference costs. A new line is cheap, so that an excerpt grows with its code instead of
// losing its end. Replacing costs less than removing, so that a rewritten first or last line stays.
const ADDED: usize = 1;
const EDITED: usize = 6;
const REPLACED: usize = 8;
const REMOVED: usize = 9;

/// A shorter line could be in any file.
const DISTINCT_BYTES_MIN: usize = 20;

/// Returns where an excerpt is now. Among equal matches, the nearest to its old place wins.
pub(crate) fn find(excerpt: &[&str], old: &Place, sources: &Sources) -> Option<Place> {
    if old.code(sources).is_some_and(|code| code == excerpt) {
        return Some(Place { file: old.file.clone(), lines: old.lines.clone() });
    }

    let excerpt: Vec<&str> = excerpt.iter().map(|line| line.trim()).collect();
    let mut matches = Vec::new();
    for (file, text) in sources {
        let has_line = |line: &&str| line.len() >= DISTINCT_BYTES_MIN && text.contains(line);
        if *file != old.file && !excerpt.iter().any(has_line) {
            continue;
        }

        let source: Vec<&str> = text.lines().map(str::trim).collect();
        let (cost, lines) = best_match(&excerpt, &source, old.lines.start);
        if is_similar(&words(&excerpt.join(" ")), &words(&source[lines.clone()].join(" "))) {
            matches.push((cost, Place { file: file.clone(), lines }));
        }
    }

    let best = matches.into_iter().min_by_key(|(cost, place)| (*cost, place.file != old.file));
    best.map(|(_, place)| place)
}

/// Returns the lines of `source` that differ least from the excerpt, and the cost of the differences.
fn best_match(excerpt: &[&str], source: &[&str], near: usize) -> (usize, Range<usize>) {
    let source_words: Vec<_> = source.iter().map(|line| words(line)).collect();

    // For each end in the source: the cost and the start of the best match for the lines so far.
    let mut best: Vec<(usize, usize)> = (0..=source.len()).map(|end| (0, end)).collect();
    let plus = |(cost, start): (usize, usize), more: usize| (cost + more, start);
    for quoted in excerpt {
        let quoted_words = words(quoted);
        let mut next = vec![plus(best[0], REMOVED)];
        for (at, line) in source.iter().enumerate() {
            let change = if line == quoted {
                0
            } else if line.is_empty() {
                REMOVED + ADDED
            } else if is_similar(&quoted_words, &source_words[at]) {
                EDITED
            } else {
                REPLACED
            };
            let paired = plus(best[at], change);
            next.push(paired.min(plus(best[at + 1], REMOVED)).min(plus(next[at], ADDED)));
        }
        best = next;
    }

    let matches = best.into_iter().enumerate().map(|(end, (cost, start))| (cost, start..end));
    matches.min_by_key(|(cost, lines)| (*cost, lines.start.abs_diff(near))).unwrap_or_default()
}

/// Returns whether at least half of the old words are still there.
fn is_similar(old: &[&str], new: &[&str]) -> bool {
    let kept = old.iter().filter(|word| new.contains(word)).count();
    kept > 0 && 2 * kept >= old.len()
}

fn words(text: &str) -> Vec<&str> {
    text.split(|c: char| !c.is_alphanumeric()).filter(|word| !word.is_empty()).collect()
}
