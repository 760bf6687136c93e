//! Random texts from the rules in `grammar.txt`.
//!
//! A rule is a line `name:`, followed by one indented line for each alternative. `3* ` at the start
//! of an alternative makes it three times as likely. `$name` stands for a text from that rule,
//! and `$nothing` for an empty one.

use std::collections::BTreeMap;

use fastrand::Rng;

/// Below this depth, each rule takes its first alternative, which must therefore not recurse.
const DEPTH_MAX: usize = 7;

pub(super) struct Grammar {
    rules: BTreeMap<&'static str, Vec<&'static str>>,
}

impl Grammar {
    pub(super) fn new() -> Grammar {
        let mut rules = BTreeMap::<_, Vec<_>>::new();
        let mut name = "";
        for line in include_str!("grammar.txt").lines() {
            if let Some(line) = line.strip_prefix("    ") {
                let weighted = line.split_once("* ");
                let weighted = weighted.and_then(|(count, text)| Some((count.parse().ok()?, text)));
                let (count, text) = weighted.unwrap_or((1, line));
                rules.entry(name).or_default().extend(std::iter::repeat_n(text, count));
            } else if !line.starts_with('#') {
                name = line.trim_end_matches(':');
            }
        }
        Grammar { rules }
    }

    /// Replaces each `$name` in a text.
    pub(super) fn expand(&self, text: &str, rng: &mut Rng) -> String {
        self.expand_at(0, text, rng)
    }

    fn expand_at(&self, depth: usize, text: &str, rng: &mut Rng) -> String {
        let mut parts = text.split('$');
        let mut out = parts.next().unwrap().to_owned();
        for part in parts {
            let rest = part.trim_start_matches(|it: char| it.is_ascii_lowercase());
            match &part[..part.len() - rest.len()] {
                "" => out.push('$'),
                "nothing" => {}
                name => {
                    let choices = &self.rules[name];
                    let at = if depth < DEPTH_MAX { rng.usize(..choices.len()) } else { 0 };
                    out += &self.expand_at(depth + 1, choices[at], rng);
                }
            }
            out += rest;
        }
        out
    }
}
