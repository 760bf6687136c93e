//! Runs a script and compares its output.
//!
//! The output must match exactly, except for log lines, because there are none here. If nothing
//! else is left, `ok` is expected. After a mismatch, the script goes on, so that you see all
//! effects of a change.
//!
//! Messages have the names from the paper, unless the script uses those from etcd,
//! such as `MsgApp`.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Options;
use super::describe::in_words_of_etcd;
use super::diff::diff;
use super::grammar::{Directive, Malformed};
use super::help::Vocabulary;
use super::limits;
use super::mistakes::parse_checked;
use super::suite::{Fatal, Suite};
use crate::cluster::SimCluster;
use crate::record::Recorder;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ScriptOutcome {
    /// The number of commands, or 0 if the script is invalid.
    pub directives: usize,
    /// The violation that has ended the script, or else the first failure.
    pub first: Option<ScriptFailure>,
    /// The number of other failures.
    pub others: usize,
    /// The script with its actual output, if that's different.
    pub rewritten: Option<String>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ScriptFailure {
    /// Starting at 1.
    pub line: usize,
    pub what: String,
    /// How the output differs from the expected one, if that's the problem.
    pub diff: Option<String>,
}

impl ScriptOutcome {
    #[must_use]
    pub fn passed(&self) -> bool {
        self.first.is_none()
    }

    pub(super) fn malformed(Malformed { line, reason }: Malformed) -> ScriptOutcome {
        let failure = ScriptFailure { line, what: reason, diff: None };
        ScriptOutcome { first: Some(failure), ..ScriptOutcome::default() }
    }

    fn fail(&mut self, failure: ScriptFailure) {
        if self.first.is_none() {
            self.first = Some(failure);
        } else {
            self.others += 1;
        }
    }
}

/// Removes the outputs from a (valid) script.
#[must_use]
pub fn without_outputs(text: &str) -> String {
    parse_checked(text).map_or(text.to_owned(), |script| {
        let outputs: Vec<_> = (0..script.directives.len()).map(|at| (at, String::new())).collect();
        script.rewritten(&outputs)
    })
}

/// Runs a script with a new set of servers.
#[must_use]
pub fn run_text(text: &str, options: &Options) -> ScriptOutcome {
    run_recorded(text, options, None)
}

/// The same, and reports all events to `recorder`.
#[must_use]
pub fn run_recorded(text: &str, options: &Options, recorder: Option<Recorder>) -> ScriptOutcome {
    Runner::new(options.clone(), recorder).run(text, 0)
}

/// Runs a script, which may come in several parts.
pub(crate) struct Runner {
    options: Options,
    recorder: Option<Recorder>,
    suite: Option<Suite>,
    /// The line of the last command, and the number of lines with commands.
    line: usize,
    commands: usize,
    advice: Option<String>,
    /// A violation has ended the script.
    pub(super) is_violated: bool,
}

impl Runner {
    pub(crate) fn new(options: Options, recorder: Option<Recorder>) -> Runner {
        Runner {
            options,
            recorder,
            suite: None,
            line: 0,
            commands: 0,
            advice: None,
            is_violated: false,
        }
    }

    /// Returns the advice for the first command whose output was just `unknown command`, as in etcd.
    pub(crate) fn advice(&self) -> Option<&str> {
        self.advice.as_deref()
    }

    pub(crate) fn cluster(&self) -> Option<&SimCluster> {
        let Some(Suite::Stores(stores)) = &self.suite else { return None };
        stores.cluster.as_ref()
    }

    /// Runs the part of the script that follows this many lines.
    pub(crate) fn run(&mut self, text: &str, lines_before: usize) -> ScriptOutcome {
        let mut script = match parse_checked(text) {
            Ok(script) => script,
            Err(mistake) => return ScriptOutcome::malformed(mistake),
        };
        for directive in &mut script.directives {
            directive.line += lines_before;
            self.commands += usize::from(directive.line != self.line);
            self.line = directive.line;
        }
        if let Err(limit) = limits::COMMANDS.check(self.commands) {
            return ScriptOutcome::malformed(Malformed {
                line: self.line,
                reason: limit.to_string(),
            });
        }

        let mut outcome =
            ScriptOutcome { directives: script.directives.len(), ..ScriptOutcome::default() };
        let mut outputs = Vec::new();
        let mut output_bytes = 0;
        let is_from_etcd = text.contains("Msg");
        // Only etcd's runner writes log lines. It ignores further arguments, and its scripts must pass.
        let is_recorded_by_etcd =
            script.directives.iter().any(|it| it.expected.lines().any(is_log));
        for (position, directive) in script.directives.iter().enumerate() {
            let ran = self.run_caught(directive).and_then(|output| {
                if is_recorded_by_etcd {
                    Ok(output)
                } else {
                    directive.check_read().map(|()| output)
                }
            });
            output_bytes += ran.as_ref().map_or(0, String::len);
            match limits::OUTPUT_BYTES.check(output_bytes).and(ran) {
                Ok(actual) => {
                    let actual = if is_from_etcd { in_words_of_etcd(&actual) } else { actual };
                    let mismatch = compare(directive, &actual);
                    // A new script has no outputs yet, not even `ok`.
                    if mismatch.is_some() || directive.expected.is_empty() {
                        outputs.push((position, actual));
                    }
                    let counts = mismatch.filter(|_| !self.options.rewrite);
                    counts.into_iter().for_each(|mismatch| outcome.fail(mismatch));
                }
                Err(fatal) => {
                    self.is_violated = fatal.is_violation;
                    // A changed output may be harmless, so it must not hide a violation.
                    outcome.others +=
                        usize::from(outcome.first.take_if(|_| fatal.is_violation).is_some());
                    outcome.fail(self.failure(directive, &fatal));
                    break;
                }
            }
        }
        if !outputs.is_empty() {
            outcome.rewritten = Some(script.rewritten(&outputs));
        }
        outcome
    }

    /// Runs a command. If there's a panic in the core, e.g. because of a violated invariant, only
    /// this script ends. From then on, commands can only look.
    pub(super) fn run_caught(&mut self, directive: &Directive) -> Result<String, Fatal> {
        if directive.command == "help" {
            return Ok(self.vocabulary().help().to_owned());
        }

        let new = || Suite::of(directive, &self.options, self.recorder.clone());
        let suite = self.suite.get_or_insert_with(new);
        let ran = catch_unwind(AssertUnwindSafe(|| match self.is_violated {
            true => suite.look(directive),
            false => suite.run(directive),
        }));
        let output = ran.map_err(|panic| Fatal::violation(describe_panic(&*panic)))??;

        if output.trim_end() == "unknown command" && self.advice.is_none() {
            self.advice = Some(self.vocabulary().advice(&directive.command));
        }
        Ok(output)
    }

    fn failure(&self, Directive { line, command, .. }: &Directive, fatal: &Fatal) -> ScriptFailure {
        if let Some(recorder) = self.recorder.as_ref().filter(|_| fatal.is_violation) {
            recorder.violated(&fatal.to_string());
        }
        let what = match self.vocabulary().usage(command).filter(|_| fatal.is_misuse) {
            Some(usage) => format!("{command}: {fatal}. Write `{usage}`"),
            None => format!("{command}: {fatal}"),
        };
        ScriptFailure { line: *line, what, diff: None }
    }

    fn vocabulary(&self) -> Vocabulary {
        self.suite.as_ref().map_or(Vocabulary::Start, Suite::vocabulary)
    }
}

fn describe_panic(panic: &(dyn Any + Send)) -> String {
    format!("panicked: {}", raftkv_check::panic_text(panic))
}

fn compare(directive: &Directive, actual: &str) -> Option<ScriptFailure> {
    let mut actual = actual.to_owned();
    if !actual.is_empty() && !actual.ends_with('\n') {
        actual.push('\n');
    }
    let (expected, actual) = (without_logs(&directive.expected), without_logs(&actual));
    (expected != actual).then(|| ScriptFailure {
        line: directive.line,
        what: format!("{} answers something else", directive.command),
        diff: Some(diff(&expected, &actual)),
    })
}

fn is_log(line: &str) -> bool {
    ["DEBUG ", "INFO ", "WARN ", "ERROR ", "FATAL "]
        .iter()
        .any(|level| line.trim_start().starts_with(level))
}

/// Removes the log lines from an output.
fn without_logs(output: &str) -> String {
    let kept: String = output.split_inclusive('\n').filter(|line| !is_log(line)).collect();
    if kept.is_empty() { "ok\n".to_owned() } else { kept }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(text: &str) -> ScriptOutcome {
        run_text(text, &Options::default())
    }

    #[test]
    fn log_lines_are_dropped_from_both_sides() {
        let output = "INFO 1 became\n> 1 x\n    DEBUG y\n  INFOx\nWARN a\n";
        assert_eq!(without_logs(output), "> 1 x\n  INFOx\n");
        assert_eq!(without_logs("INFO 1 became follower\n"), "ok\n");
        assert_eq!(without_logs(""), "ok\n");
        assert_eq!(without_logs("INFO 1 x\nraft proposal dropped\n"), "raft proposal dropped\n");
    }

    #[test]
    fn the_first_mismatch_is_shown_and_the_others_counted() {
        let text = "vote\n----\nVoteWon\n\nvote\n----\nVoteLost\n\nvote\n----\n\nvote cfg=(1) votes=(y)\n----\nVoteWon\n";
        let outcome = run(text);
        assert_eq!((outcome.directives, outcome.others), (4, 1));
        let first = outcome.first.unwrap();
        assert_eq!((first.line, first.diff.as_deref()), (5, Some("- VoteLost\n+ VoteWon\n")));
        let rewritten = outcome.rewritten.unwrap();
        assert!(run(&rewritten).passed(), "{rewritten}");
        assert_eq!(
            rewritten,
            text.replace("Lost", "Won").replace("vote\n----\n\n", "vote\n----\nVoteWon\n\n")
        );
    }

    #[test]
    fn a_violation_is_shown_in_place_of_earlier_mismatches() {
        let text = "add-nodes 1 voters=(1) index=3\nadd-nodes 1 voters=(2) index=3\ncampaign 1\n\
                    campaign 2\nstabilize\n";
        let outcome = run(&text.replace('\n', "\n----\nsomething else\n\n"));
        assert!(outcome.first.unwrap().what.contains("safety is broken"));
        assert_eq!(outcome.others, 4);
    }

    #[test]
    fn an_invalid_command_fails_the_script_with_a_reason() {
        let cases = [
            ("vote cfg=(1\n----\n", "unclosed ( after cfg="),
            ("vote cfg=(x)\n----\n", "vote: strconv.ParseUint: parsing \"x\": invalid syntax"),
            ("vote\n----\nVoteWon\n\nsimple\nv1\n----\n", "simple: unknown command simple"),
            ("stabilize 1\n----\n", "stabilize: there is no node 1"),
            ("campaign\n----\n", "campaign: argument 1 is missing"),
            ("deliver-msgs 1 type=MsgFoo\n----\n", "deliver-msgs: unknown message type MsgFoo"),
            ("stores 3 sead=7\n----\n", "stores: `sead=7` would have no effect"),
            ("stores 3 seed=(1,2)\n----\n", "stores: `seed=(1,2)` would"),
            ("add-nodes 1 prevot=true\n----\n", "add-nodes: `prevot=true` would"),
            ("add-nodes x\n----\n", "add-nodes: "),
            ("add-nodes 1000000000000\n----\n", "add-nodes: at most"),
        ];
        for (text, reason) in cases {
            let first = run(text).first.expect(text);
            assert!(first.what.starts_with(reason), "{text}: {}", first.what);
        }
    }

    #[test]
    fn a_word_that_a_command_does_not_read_is_refused_unless_it_is_a_comment() {
        let refusal = |line: &str| {
            run(&format!("stores 3\n----\nok\n\n{line}\n----\nok\n")).first.map(|it| it.what)
        };
        for (line, word) in [
            ("kill 2 3", "`3`"),
            ("set 1 x hello world", "`world`"),
            ("set 1 x a=b", "`a=b`"),
            ("cut 1->2 1->3", "`1->3`"),
            ("heal 1", "`1`"),
            ("drop 1->2 typ=append", "`typ=append`"),
            ("power-off 1 unsynced=keep", "unsynced=keep"),
        ] {
            assert!(refusal(line).is_some_and(|it| it.contains(word)), "{line}");
        }
        for line in ["kill 2 # and not 3", "kill 2 #3 stays", "partition 1 # a=(b"] {
            assert_eq!(refusal(line), None);
        }
    }

    #[test]
    fn a_panic_is_a_failure() {
        let caught = catch_unwind(|| panic!("broken {}", 1)).unwrap_err();
        assert_eq!(describe_panic(&*caught), "panicked: broken 1");
        let caught = catch_unwind(|| panic!("broken")).unwrap_err();
        assert_eq!(describe_panic(&*caught), "panicked: broken");
    }

    #[test]
    fn an_unknown_command_is_reported_in_the_output() {
        assert!(run("foo\n----\nunknown command\n").passed());
    }
}
