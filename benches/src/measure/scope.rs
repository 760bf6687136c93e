//! Tells from the filters of `cargo compare` how much it must build.
//!
//! The ids are only known after the build. But a regular expression shows how its matches can begin,
//! and some words only occur in the ids of the core.

use regex_syntax::hir::literal::{Extractor, Literal};

/// Each id of `benches/core.rs` begins with one of these. No other id may contain them.
const CORE_WORDS: [&str; 2] = ["core", "quorum"];

/// The group that needs stores, but no database.
const LOG_GROUP: &str = "log/commit";

/// What is compared: the benchmarks that a program has, or else what its simulator measures.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum Scope {
    Core,
    /// Those of the core too.
    Log,
    All,
    Service,
    Costs,
}

impl Scope {
    /// Returns a scope that has every match of the filters. Without any, that is all benchmarks.
    pub(super) fn of(filters: &[String]) -> Result<Scope, String> {
        for (word, scope) in [("sim", Scope::Service), ("cost", Scope::Costs)] {
            if filters.iter().any(|filter| filter == word) {
                let why = format!(
                    "{word} compares the simulators, and can't be combined with benchmarks"
                );
                return if filters.len() == 1 { Ok(scope) } else { Err(why) };
            }
        }

        let mut scopes = Vec::new();
        for filter in filters {
            let pattern = regex_syntax::parse(filter)
                .map_err(|_| format!("the filter {filter:?} is not a regular expression"))?;
            match Extractor::new().extract(&pattern).literals() {
                Some(beginnings) => scopes.extend(beginnings.iter().map(Scope::of_beginning)),
                None => scopes.push(Scope::All),
            }
        }
        Ok(scopes.into_iter().max().unwrap_or(Scope::All))
    }

    fn of_beginning(beginning: &Literal) -> Scope {
        let text = String::from_utf8_lossy(beginning.as_bytes());
        // `log` and `log/` mean that group, although `kv/put/log/w1` has them too.
        let is_log = text.starts_with(LOG_GROUP)
            || (text.starts_with("log") && LOG_GROUP.starts_with(&*text));
        if CORE_WORDS.iter().any(|word| text.contains(word)) {
            Scope::Core
        } else if is_log {
            Scope::Log
        } else {
            Scope::All
        }
    }

    pub(super) fn is_simulator(self) -> bool {
        matches!(self, Scope::Service | Scope::Costs)
    }

    /// Returns the end of a message about a build.
    pub(super) fn remark(self) -> &'static str {
        match self {
            Scope::Core => ", only the core",
            Scope::Log => ", without the database",
            Scope::All => "",
            Scope::Service | Scope::Costs => ", only the simulator",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn scope(filters: &str) -> Result<Scope, String> {
        Scope::of(&filters.split_whitespace().map(String::from).collect::<Vec<_>>())
    }

    #[test]
    fn the_core_or_the_log_is_enough_only_if_nothing_else_can_match() {
        for filters in
            ["core", "^core/commit/n3/p256/b(1|64)$", "(core|quorum)/.*n3", "core quorum"]
        {
            assert_eq!(scope(filters), Ok(Scope::Core), "{filters}");
        }
        for filters in ["log", "log/", "^log/commit/.*w1$", "core|log", "core log/.*/w64"] {
            assert_eq!(scope(filters), Ok(Scope::Log), "{filters}");
        }
        for filters in [
            "",
            "commit",
            "core|kv",
            "log kv/get/log",
            "log/w1",
            "lo",
            "core|",
            "(core)?/commit",
            "core?",
            ".",
        ] {
            assert_eq!(scope(filters), Ok(Scope::All), "{filters}");
        }
        assert!(scope("log core(").unwrap_err().contains("not a regular expression"));
    }

    #[test]
    fn no_other_benchmark_has_a_word_of_the_core() {
        let dir = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/benches")).unwrap();
        let mut files: Vec<_> = dir.map(|file| file.unwrap().path()).collect();
        files.retain(|path| path.is_file() && !path.ends_with("core.rs"));
        assert!(files.len() > 1);

        for path in files {
            let source = std::fs::read_to_string(&path).unwrap();
            for text in source.lines().flat_map(|line| line.split('"').skip(1).step_by(2)) {
                assert!(!CORE_WORDS.iter().any(|word| text.contains(word)), "{path:?}: {text}");
            }
        }
    }
}
