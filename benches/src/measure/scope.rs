//! Tells from the filters of `cargo compare` how much it must build.
//!
//! The ids are only known after the build. But a regular expression shows how its matches can begin,
//! and some words only occur in the ids of the core.

use regex_syntax::hir::literal::{Extractor, Literal};

/// Each id of `benches/core.rs` begins with one of these. No other id may contain them.
const CORE_WORDS: [&str; 2] = ["core", "quorum"];

/// The benchmarks that a program has, unless it is the simulator.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Scope {
    Core,
    All,
    Simulator,
}

impl Scope {
    /// Returns a scope that has every match of the filters. Without any, that is all benchmarks.
    pub(super) fn of(filters: &[String]) -> Result<Scope, String> {
        if filters.iter().any(|filter| filter == "sim") {
            let why = "sim compares the simulators, and can't be combined with benchmarks";
            return if filters.len() == 1 { Ok(Scope::Simulator) } else { Err(why.to_owned()) };
        }

        let is_in_core = |beginning: &Literal| {
            let text = String::from_utf8_lossy(beginning.as_bytes());
            CORE_WORDS.iter().any(|word| text.contains(word))
        };

        let mut is_core = !filters.is_empty();
        for filter in filters {
            let pattern = regex_syntax::parse(filter)
                .map_err(|_| format!("the filter {filter:?} is not a regular expression"))?;
            let beginnings = Extractor::new().extract(&pattern);
            is_core &= beginnings.literals().is_some_and(|all| all.iter().all(is_in_core));
        }
        Ok(if is_core { Scope::Core } else { Scope::All })
    }

    /// Returns the end of a message about a build.
    pub(super) fn remark(self) -> &'static str {
        match self {
            Scope::Core => ", only the core",
            Scope::All => "",
            Scope::Simulator => ", only the simulator",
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
    fn the_core_is_enough_only_if_nothing_else_can_match() {
        for filters in
            ["core", "^core/commit/n3/p256/b(1|64)$", "(core|quorum)/.*n3", "core quorum"]
        {
            assert_eq!(scope(filters), Ok(Scope::Core), "{filters}");
        }
        for filters in
            ["", "commit", "core|log", "core log", "core|", "(core)?/commit", "core?", "."]
        {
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
