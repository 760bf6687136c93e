//! Scripts of coarse moves, which `cargo refute` writes. They run on the search's own rig, so they
//! end as its runs do.

use raft::Transition;
use raftkv_refute::moves::{
    Action, CHANGES, Call, Move, SERVERS_MAX, Servers, Setting, Setup, word,
};
use raftkv_refute::rig::watch::{WATCHER, Watcher};
use raftkv_refute::run::Run;

use super::args::{number, server_number};
use super::commands::state_line;
use super::grammar::{Arg, Directive};
use super::help::Vocabulary;
use super::limits::{self, STEP_WORK, Work};
use super::suite::Fatal;
use crate::record::{Camera, Recorder};

/// In the format of [`super::COMMANDS`].
pub(super) const COMMANDS: &str = "\
group COUNT                           Starts the servers. It comes first. Options: voters=COUNT, election-ticks=TICKS, and words such as pre-vote.
elect N IDS                           Starts an election on server N. Only votes travel, and only among N and these.
exchange IDS                          Delivers the messages among these servers until they are idle, or for `rounds=2`.
deliver-one A B type=append nth=1     Delivers one of the messages that A has ever sent to B, late or again.
drop-msgs                             Drops all messages in flight.
tick-all COUNT                        Advances all clocks. Those in `fast=(IDS)` get three ticks for every two.
propose N                             Proposes a new command on server N.
read-index N                          Starts a linearizable read on server N.
change-members N v4 l5 r1             Proposes voters, learners and removals, or with none, to leave a joint configuration. Option: transition=explicit.
transfer A B                          Transfers leadership from A to B.
restart N                             Restarts server N. Only data that was already written is kept.
hold-writes N                         Stalls the disk of server N.
process-append-thread N               Completes its oldest write.
release-writes N                      Completes all of its writes, and later ones at once.
hold-applies N                        Stalls the state machine of server N.
process-apply-thread N                Applies its oldest batch of entries.
release-applies N                     Applies all of its entries, and later ones at once.
compact N                             Replaces the applied entries of server N with a snapshot.
send-snapshot A B                     Makes leader A send its snapshot to B.
report-unreachable A B                Reports to A that B is unreachable.
forget-leader N                       Makes server N forget its leader.
end-faults                            Ends all faults. The script fails unless the group then commits a command.
state                                 Prints the term, role, log and cursors of each server.
";

pub(super) struct MoveScript {
    run: Option<Run>,
    recorder: Option<Recorder>,
    watcher: Option<Watcher>,
    work: Work,
}

/// Lends a watcher to the rig, and takes it back even after a panic.
struct Watching<'a>(&'a mut Option<Watcher>);

impl Drop for Watching<'_> {
    fn drop(&mut self) {
        *self.0 = WATCHER.take();
    }
}

impl MoveScript {
    pub(super) fn new(recorder: Option<Recorder>) -> MoveScript {
        let watcher = recorder.clone().map(|recorder| -> Watcher {
            let mut camera = Camera::default();
            Box::new(move |node, sight| camera.record(&recorder, node, sight))
        });
        MoveScript { run: None, recorder, watcher, work: Work::default() }
    }

    pub(super) fn run(&mut self, directive: &Directive) -> Result<String, Fatal> {
        if directive.command == "state" {
            return Ok(self.state());
        }
        self.recorder.iter().for_each(|recorder| recorder.set_line(directive.line));
        WATCHER.set(self.watcher.take());
        let _watching = Watching(&mut self.watcher);

        let Some(run) = &mut self.run else {
            self.run = Some(Run::new(&setup(directive)?));
            return Ok("ok".to_owned());
        };
        let step = parse(directive, run)?;
        directive.check_read()?;

        // The work is known beforehand for ticks, and afterwards for messages.
        let ticks = if let Move::TickAll { ticks, .. } = step { ticks.into() } else { 0 };
        self.work.add(STEP_WORK * (1 + 4 * ticks * run.setup.servers))?;
        let before = run.sent().count();
        run.play(&step).map_err(|failure| Fatal::violation(failure.to_string()))?;
        self.work.add(STEP_WORK * run.sent().count().saturating_sub(before) as u64)?;
        Ok("ok".to_owned())
    }

    pub(super) fn state(&self) -> String {
        let nodes = self.run.iter().flat_map(|run| run.net.nodes.values());
        nodes.map(|node| state_line(&node.raw.status()) + "\n").collect()
    }
}

fn setup(directive: &Directive) -> Result<Setup, Fatal> {
    let servers = within(directive.number(0)?, 1, SERVERS_MAX, "servers")?;
    let voters = within(option(directive, "voters")?.unwrap_or(servers), 1, servers, "voters")?;
    let ticks = option(directive, "election-ticks")?.unwrap_or(Setup::ELECTION_TICKS.into());
    let election_ticks = within(ticks, 2, 20, "ticks in an election timeout")? as u32;

    let setting = |at: usize| named(Setting::ALL, directive.word(at)?, "option");
    let words = (1..directive.args.len()).filter(|at| is_word(directive, *at));
    Ok(Setup {
        servers,
        voters,
        election_ticks,
        settings: words.map(setting).collect::<Result<_, _>>()?,
    })
}

fn parse(directive: &Directive, run: &Run) -> Result<Move, Fatal> {
    let member = |text: &str| match server_number(text)? {
        n if (1..=run.setup.servers).contains(&n) => Ok(n),
        n => Err(Fatal::new(format!("there is no node {n}"))),
    };
    let server = |at: usize| member(directive.word(at)?);
    let words = |from: usize| (from..directive.args.len()).filter(|at| is_word(directive, *at));
    let servers = |from: usize| words(from).map(server).collect::<Result<Servers, _>>();

    let command = directive.command.as_str();
    Ok(match command {
        "elect" => Move::Elect(server(0)?, servers(1)?),
        "exchange" => {
            let rounds = option(directive, "rounds")?.map(|it| within(it, 1, 40, "rounds"));
            Move::Exchange(servers(0)?.with(server(0)?), rounds.transpose()?.map(|it| it as u32))
        }
        "deliver-one" => Move::DeliverOne {
            from: server(0)?,
            to: server(1)?,
            kind: named(raftkv_refute::rig::Kind::ALL, directive.value("type")?, "type")?,
            nth: number::<std::num::NonZeroUsize>(directive.value("nth")?)?.get(),
        },
        "drop-msgs" => Move::DropMsgs,
        "tick-all" => {
            let ticks = directive.number(0)?;
            limits::TICKS.check(ticks)?;
            let fast = directive.values("fast").map(|it| member(it)).collect::<Result<_, _>>()?;
            Move::TickAll { ticks, fast }
        }
        "change-members" => {
            let change = |at: usize| {
                let text = directive.word(at)?;
                let mut kinds = CHANGES.into_iter();
                let found =
                    kinds.find_map(|(kind, letter, _)| Some((kind, text.strip_prefix(letter)?)));
                let (kind, n) =
                    found.ok_or_else(|| Fatal::misuse(format!("{text} is no change")))?;
                Ok((kind, member(n)?))
            };
            let transition = match directive.value("transition").ok() {
                None => Transition::Auto,
                Some("implicit") => Transition::JointImplicit,
                Some("explicit") => Transition::JointExplicit,
                Some(other) => return Err(Fatal::new(format!("unknown transition {other}"))),
            };
            let changes = words(1).map(change).collect::<Result<_, Fatal>>()?;
            Move::ChangeMembers(server(0)?, changes, transition)
        }
        "end-faults" => Move::EndFaults,
        "group" => return Err(Fatal::new("the servers have started already")),
        _ => {
            let action = named(Action::ALL.map(|(action, _)| action), command, "");
            match (action, named(Call::ALL.map(|(call, _)| call), command, "")) {
                (Ok(action), _) => Move::At(action, server(0)?),
                (_, Ok(call)) => Move::Between(call, server(0)?, server(1)?),
                _ => return Err(Fatal::new(Vocabulary::Moves.advice(command))),
            }
        }
    })
}

/// Returns whether an argument is a bare word before any comment.
fn is_word(directive: &Directive, at: usize) -> bool {
    let is_comment = |arg: &Arg| arg.key.starts_with('#');
    directive.args[at].is_bare() && !directive.args[..=at].iter().any(is_comment)
}

fn option(directive: &Directive, key: &str) -> Result<Option<u64>, Fatal> {
    directive.value(key).ok().map(number).transpose()
}

fn within(number: u64, least: u64, most: u64, what: &str) -> Result<u64, Fatal> {
    match (least..=most).contains(&number) {
        true => Ok(number),
        false => Err(Fatal::new(format!("there must be {least} to {most} {what}"))),
    }
}

fn named<T: std::fmt::Debug + Copy, const N: usize>(
    all: [T; N],
    name: &str,
    what: &str,
) -> Result<T, Fatal> {
    all.into_iter().find(|it| word(it) == name).ok_or_else(|| {
        Fatal::new(format!(
            "unknown {what} {name}. There are {}",
            all.map(|it| word(&it)).join(", ")
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use raftkv_refute::draw::{Draw, Limits};

    use super::*;
    use crate::script::grammar::Script;
    use crate::script::{Options, run_recorded, run_text};

    fn script(lines: impl IntoIterator<Item = impl ToString>) -> String {
        lines.into_iter().map(|line| line.to_string() + "\n----\nok\n\n").collect()
    }

    #[test]
    fn a_drawn_run_is_a_script_that_ends_in_the_same_state() {
        let mut commands = BTreeSet::from(["state".to_owned()]);
        for seed in 0..200 {
            let mut draw = Draw::new(seed, &Limits::default());
            let (mut run, mut lines) = (Run::new(&draw.setup), vec![draw.setup.to_string()]);
            let directive = |line: &str| Script::parse(line).unwrap().directives.remove(0);
            assert_eq!(setup(&directive(&lines[0])).as_ref(), Ok(&draw.setup));
            for number in 0..=40 {
                let step = if number < 40 { draw.next(&run) } else { Move::EndFaults };
                lines.push(step.to_string());
                assert_eq!(parse(&directive(&lines[number + 1]), &run).as_ref(), Ok(&step));
                run.play(&step).unwrap();
            }
            commands.extend(lines.iter().map(|line| directive(line).command));

            let state = MoveScript { run: Some(run), ..MoveScript::new(None) }.state();
            let text = format!("{}state\n----\n{state}", script(&lines));
            let recorder = (seed < 40).then(Recorder::default);
            let outcome = run_recorded(&text, &Options::default(), recorder.clone());
            assert!(outcome.passed(), "{outcome:?}\n{text}");
            assert!(recorder.is_none_or(|it| it.count() > 10), "{text}");
        }
        let listed = COMMANDS.lines().filter_map(|line| line.split(' ').next());
        assert_eq!(commands, listed.map(str::to_owned).collect());
    }

    #[test]
    fn a_wrong_line_names_its_mistake() {
        for (lines, expected) in [
            ("group 9", "1 to 7 servers"),
            ("group 3 voters=4", "1 to 3 voters"),
            ("group 3 prevote", "There are pre-vote, "),
            ("group 3;elect 4", "there is no node 4"),
            ("group 3;exchange", "Write `exchange IDS`"),
            ("group 3;propose 1 x", "`x` would have no effect"),
            ("group 3;campaign 1", "Did you mean `elect N IDS`?"),
            ("group 3;change-members 1 x2", "x2 is no change"),
            ("group 3;deliver-one 1 2 type=append nth=0", "0 is not a number"),
            ("group 7;tick-all 10000", "units of work"),
        ] {
            let failure = run_text(&script(lines.split(';')), &Options::default()).first;
            assert!(failure.as_ref().is_some_and(|it| it.what.contains(expected)), "{failure:?}");
        }
    }
}
