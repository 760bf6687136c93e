//! The limits of a script, so that a typo can't use up all memory or run for hours.
//!
//! None of them depends on a clock or on a recorder. So a script that is within its limits in a
//! test is also within them in the lab, and on any machine. In `lab.html`, a run also has at most 2 GiB.
//!
//! Work adds up over a script. A tick, a `Ready` or a delivered message takes 50 units, and more on
//! a server with many members or a long log. Starting a store takes 10,000. Each simulated event
//! takes one, plus one for each client that is waiting and 20 for each split at a key.

use raft::{Body, Message};

use super::grammar::Directive;
use super::suite::Fatal;

/// The most of something that a script may have.
#[derive(Clone, Copy, Debug)]
pub(super) struct Limit {
    max: u64,
    what: &'static str,
}

pub(super) const COMMANDS: Limit = Limit { max: 10_000, what: "commands in a script" };
const COMMAND_BYTES: Limit = Limit { max: 65_536, what: "bytes in a command" };
const VALUES: Limit = Limit { max: 2_000, what: "arguments and values in a command" };
pub(super) const OUTPUT_BYTES: Limit = Limit { max: 16_000_000, what: "bytes of output" };
pub(super) const NODES: Limit = Limit { max: 1_000, what: "nodes" };
/// Leaves room for all entries that a script can append.
pub(super) const INDEX: Limit = Limit { max: 1_000_000_000_000_000, what: "as the first index" };
pub(super) const TICKS: Limit = Limit { max: 10_000, what: "ticks in a command" };
pub(super) const MESSAGES: Limit = Limit { max: 10_000, what: "messages in flight or held back" };
/// Each one adds to the arrival time of a message, which has 64 bits.
pub(super) const HOLDS: Limit = Limit { max: 15, what: "holds on a link without a release" };
pub(super) const SPLITS: Limit = Limit { max: 6, what: "splits at a key" };
pub(super) const SECONDS: Limit = Limit { max: 1_000_000, what: "seconds in a time" };
pub(super) const EVENTS: Limit = Limit { max: 200_000, what: "simulated events" };
const WORK: Limit = Limit { max: 5_000_000, what: "units of work in a script" };

/// The work for a step of a server with few members and a short log.
pub(super) const STEP_WORK: u64 = 50;

impl Limit {
    pub(super) fn check(self, count: impl TryInto<u64>) -> Result<(), Fatal> {
        if count.try_into().is_ok_and(|count| count <= self.max) {
            return Ok(());
        }
        Err(Fatal::new(format!("at most {} {}", self.max, self.what)))
    }
}

/// Checks the size of a command.
pub(super) fn check_command(directive: &Directive) -> Result<(), Fatal> {
    let args = || directive.args.iter();
    let words = || args().flat_map(|arg| arg.values.iter().chain([&arg.key]));
    VALUES.check(words().count())?;
    COMMAND_BYTES.check(directive.input.len() + words().map(String::len).sum::<usize>())
}

/// The work of a script so far. It stands for both time and memory, including those of a recording.
#[derive(Debug, Default)]
pub(super) struct Work(u64);

impl Work {
    pub(super) fn add(&mut self, units: u64) -> Result<(), Fatal> {
        self.0 = self.0.saturating_add(units);
        let advice = |limit| format!("{limit}. Use fewer servers, ticks, messages or entries");
        WORK.check(self.0).map_err(|limit| Fatal::new(advice(limit)))
    }

    /// Adds the work for printing and storing a message.
    pub(super) fn add_message(&mut self, message: &Message) -> Result<(), Fatal> {
        let (entries, bytes) = match &message.body {
            Body::AppendEntries { entries, .. } => (entries.len(), entries.size()),
            Body::Propose { entries } => {
                (entries.len(), entries.iter().map(raft::Entry::size).sum())
            }
            Body::InstallSnapshot { snapshot } => {
                let members = &snapshot.meta.conf_state;
                (members.voters.len() + members.learners.len(), snapshot.data.len() as u64)
            }
            Body::ReadIndex { context, .. } | Body::ReadIndexReply { context, .. } => {
                (0, context.len() as u64)
            }
            _ => (0, 0),
        };
        self.add(10 + entries as u64 + bytes / 4)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::script::{Options, run_text};

    /// Runs commands that are separated by `;`, and returns why the script has ended early.
    fn refusal(commands: &str) -> Option<String> {
        let script: String = commands.split(';').map(|it| format!("{it}\n----\n\n")).collect();
        let options = Options { rewrite: true, ..Options::default() };
        run_text(&script, &options).first.map(|first| first.what)
    }

    #[track_caller]
    fn assert_refused(commands: &str, limit: Limit) {
        let refusal = refusal(commands).expect("the script is refused");
        assert!(refusal.contains(&format!("at most {} {}", limit.max, limit.what)), "{refusal}");
    }

    fn numbers(count: u64, separator: &str) -> String {
        (1..=count).map(|number| number.to_string()).collect::<Vec<_>>().join(separator)
    }

    const LEADER: &str = "add-nodes 3 voters=(1,2,3) index=10;campaign 1;stabilize";

    #[test]
    fn a_number_is_accepted_up_to_its_limit() {
        let cases = [
            ("add-nodes 1 voters=(1) index=10;tick 1 #", TICKS),
            ("add-nodes #", NODES),
            ("add-nodes 1 voters=(1) index=#;campaign 1;stabilize", INDEX),
            ("stores 1;kill 1;run #s", SECONDS),
        ];
        for (commands, limit) in cases {
            assert_eq!(refusal(&commands.replace('#', &limit.max.to_string())), None);
            for number in [limit.max + 1, u64::MAX] {
                assert_refused(&commands.replace('#', &number.to_string()), limit);
            }
        }
    }

    #[test]
    fn the_size_of_a_script_and_of_its_commands_is_limited() {
        assert_refused(&["vote"; 10_001].join(";"), COMMANDS);
        assert_refused(&format!("vote cfg=({})", numbers(2_001, ",")), VALUES);
        assert_refused(&format!("{LEADER};propose 1 {}", "x".repeat(70_000)), COMMAND_BYTES);
        assert_refused(&format!("simple\n{}", "v1 ".repeat(30_000)), COMMAND_BYTES);

        let large = format!("{LEADER};propose 1 {};stabilize", "x".repeat(60_000));
        assert_refused(&(large + &";raft-log 1".repeat(300)), OUTPUT_BYTES);
    }

    #[test]
    fn messages_cannot_multiply_without_end() {
        let core = ";copy-msgs 2;release-msgs".repeat(64);
        assert_refused(&format!("{LEADER};tick 1 1;process-ready 1{core}"), MESSAGES);
        assert_refused(&format!("{LEADER};tick 1 10000;process-ready 1"), MESSAGES);

        let stores = ";copy 1->2".repeat(64);
        assert_refused(&format!("stores 3;campaign 1;run 500us{stores}"), MESSAGES);
    }

    #[test]
    fn a_link_can_be_held_repeatedly_up_to_a_limit() {
        let holds = ";hold 1->2".repeat(15);
        assert_eq!(refusal(&format!("stores 3{holds};campaign 1;run 20ms;release{holds}")), None);
        assert_refused(&format!("stores 3{holds};hold 1->2"), HOLDS);
    }

    #[test]
    fn commands_within_their_limits_add_up() {
        assert_refused(&format!("{LEADER}{}", ";tick 1 10000".repeat(100)), WORK);
        assert_refused(&format!("add-nodes 1000{}", ";raft-log 1".repeat(9_000)), WORK);
        let set = format!(";set 1 x {}", "x".repeat(60_000));
        assert_refused(&format!("stores 7{}", set.repeat(20)), WORK);
        assert_refused(&format!("stores 1{}", ";kill 1;start 1".repeat(4_000)), WORK);

        let voters = numbers(900, ",");
        assert_refused(&vec![format!("vote cfg=({voters})"); 10].join(";"), WORK);

        let learners = format!("enter-joint\nv1 l{}", numbers(5_000, " l"));
        let refused = ";simple\nv2".repeat(2_000);
        assert_refused(&format!("simple\nv1;{learners} v1{refused}"), WORK);
    }

    #[test]
    fn fast_clocks_end_at_the_limit_of_events() {
        assert_refused("stores 1 tick=1us;run 1000s", EVENTS);
    }

    #[test]
    fn the_manual_has_the_right_limits() {
        let manual = include_str!("../../../docs/study/lab-scripts.md").replace(',', "");
        let examples = format!("{} commands and {} simulated events", COMMANDS.max, EVENTS.max);
        assert!(manual.contains(&examples), "{examples}");
    }
}
