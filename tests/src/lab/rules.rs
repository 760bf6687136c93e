//! The rules that the lab can switch off, each with the run that shows what it is for.
//!
//! This reads the lines `topic` and `shown`, whose format is at the top of `tests/rules.txt`.

use raftkv_source::mutants::{List, Mutant};

/// The rules that the lab lists first, with their section and a short title. Without one, its script
/// ends in two leaders in one term, a lost write, a stale read or a false refusal.
#[cfg(feature = "sim")]
pub const FIRST: [(&str, &str, &str); 13] = [
    ("one-vote-a-term", "§5.2", "One vote per term"),
    ("majority-of-votes", "§5.2", "A leader needs more than half of the votes"),
    ("vote-after-write", "§5.2", "A vote is on disk before it is sent"),
    ("older-term-is-ignored", "§5.1", "Messages from older terms do not count"),
    ("commit-by-majority", "§5.3", "Only a majority commits an entry"),
    ("ack-after-write", "§5.3", "An entry is on disk before it is acknowledged"),
    ("consistency-check", "§5.3", "A follower checks the previous entry"),
    ("up-to-date", "§5.4.1", "No vote for a log that is less up to date"),
    ("up-to-date-by-term-first", "§5.4.1", "The last term counts before the length"),
    ("commit-own-term-only", "§5.4.2", "A leader only counts replicas of its own term"),
    ("reads-take-a-quorum", "§8", "A leader asks a majority before a read"),
    ("reads-wait-for-a-commit", "§8", "A new leader commits before a read"),
    ("deposed-keeps-waiting", "§5.4.2", "A deposed leader keeps its clients waiting"),
];

/// A rule of Raft or of the store.
#[derive(Clone, Debug)]
pub struct Rule {
    /// The change that switches it off.
    pub mutant: Mutant,
    pub kind: RuleKind,
    /// Relative to `tests`, without the extension. Only a rule that saves time may have none.
    pub script: Option<String>,
    /// What goes wrong without the rule.
    pub without: String,
    /// The heading of its group.
    pub topic: String,
}

/// What a rule protects.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum RuleKind {
    /// Without it, its script ends in a violation or a failed assertion.
    Safety,
    /// Without it, the group can get stuck or is disrupted.
    Progress,
    /// It only saves time, messages or memory.
    Time,
}

impl RuleKind {
    const ALL: [RuleKind; 3] = [RuleKind::Safety, RuleKind::Progress, RuleKind::Time];

    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            RuleKind::Safety => "safety",
            RuleKind::Progress => "progress",
            RuleKind::Time => "time",
        }
    }
}

/// Returns the rules of all lists, in order. Fails if one lacks a topic or a valid `shown` line.
pub fn all(lists: &[List]) -> Result<Vec<Rule>, String> {
    let mut rules = Vec::new();
    for list in lists {
        for mutant in list.mutants.iter().filter(|mutant| mutant.is_rule) {
            let rule = read(&list.text, mutant);
            rules.push(rule.map_err(|why| format!("{}: {} {why}", list.name, mutant.name))?);
        }
    }
    Ok(rules)
}

fn read(list: &str, mutant: &Mutant) -> Result<Rule, &'static str> {
    const MISSING: &str = "needs a line `shown KIND SCRIPT TEXT` directly after `says`";

    let mut lines = list.lines();
    let before = lines.by_ref().take_while(|line| line.strip_prefix("rule ") != Some(&mutant.name));
    let topic = before.filter_map(|line| line.strip_prefix("topic ")).last();
    let topic = topic.ok_or("needs a line `topic TEXT` somewhere before it")?;

    let words: Vec<&str> = lines.nth(1).ok_or(MISSING)?.trim_end().splitn(4, ' ').collect();
    let ["shown", kind, script, without] = words[..] else { return Err(MISSING) };
    let kind = RuleKind::ALL.into_iter().find(|known| known.name() == kind);
    let kind = kind.ok_or("needs one of the kinds safety, progress and time")?;

    let script = (script != "-").then(|| script.to_owned());
    if script.is_none() && kind != RuleKind::Time {
        return Err("needs a script, unless it only saves time");
    }
    Ok(Rule { mutant: mutant.clone(), kind, script, without: without.into(), topic: topic.into() })
}
