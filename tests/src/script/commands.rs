//! The commands for scripts with several servers, see [`COMMANDS`]. Most are from etcd, except for
//! `copy-msgs`, `crash`, `damage-msgs`, `delay-entries`, `entries-fetched`, `hold-msgs`, `members`,
//! `read-index`, `release-msgs`, `report-snapshot`, `restart`, `state`, `tick`, `tick-all`,
//! and those that cut and restore links.
//!
//! `add-nodes` also has a few options of its own, which are named after fields of [`Config`]:
//! `append-bytes-max`, `disable-proposal-forwarding`, `eager-appends` (enabled by default, as in
//! etcd), `election-ticks`, `inflight-bytes-max`, `uncommitted-bytes-max`, `write-ticks-max`. With
//! `unordered-writes=true`, the append thread first completes the writes that store nothing.

use std::num::NonZeroU32;

use raft::trace::At;
use raft::{Body, Config, Entry, EntryKind, Message, NodeId, ReadMode, RoleKind, Snapshot};
use raft::{ConfChange, Status, Transition};

use super::args::{node, number};
use super::confchange::parse_changes;
use super::describe::{EtcdMessage, describe_entry, lead, progress_lines, state_name};
use super::env::{Env, Stop};
use super::golang;
use super::grammar::Directive;
use super::limits;
use super::network::{copy_msgs, damage_msgs, deliver_msgs, hold_msgs};
use super::node::{ScriptNode, Template};
use super::suite::Fatal;
use crate::record::Trigger;

/// Printed by `help`, one command per line.
pub const COMMANDS: &str = "\
add-nodes COUNT voters=(IDS) index=N           Starts COUNT servers. Their logs start after index N. Other options: learners=(IDS), prevote=true, checkquorum=true.
campaign N                                     Starts an election on server N.
compact N INDEX                                Compacts the log of server N up to INDEX.
connect N IDS                                  Restores the links between server N and these.
copy-msgs IDS                                  Duplicates messages to these servers. `release-msgs` sends the copies.
crash N                                        Stops server N until `restart N`. Messages that reach it are lost.
cut N IDS                                      Cuts the links between server N and these. `cut 1->2` cuts one direction.
damage-msgs IDS index=N                        Changes the index in messages to these servers. Raft does not tolerate this fault.
delay-entries N                                Makes server N read log entries from a slow disk.
deliver-msgs IDS                               Delivers messages to these servers. Options: type=AppendEntries, from=(IDS), drop=(IDS).
entries-fetched N                              Completes the reads of the slow disk.
forget-leader N                                Makes server N forget its leader.
heal                                           Restores all links.
hold-msgs IDS                                  Delays messages to these servers until `release-msgs`.
log-level LEVEL                                Hides all output (none) or shows it again (debug).
members [IDS]                                  Prints the membership according to each server.
partition IDS                                  Cuts these servers off from all others.
process-append-thread IDS                      Completes a write, for servers with async-storage-writes=true.
process-apply-thread IDS                       Applies entries, for servers with async-storage-writes=true.
process-ready IDS                              Processes a Ready: writes to disk, sends messages and applies entries.
propose N DATA                                 Proposes an entry on server N.
propose-conf-change N                          Proposes a membership change on server N. Add a voter with `v4` or a learner with `l4`, and remove a server with `r4`.
raft-log N                                     Prints the log of server N.
raft-state                                     Prints the role, term and leader of all servers.
read-index N CONTEXT                           Starts a linearizable read on server N.
release-msgs                                   Sends all delayed and duplicated messages.
report-snapshot A B status=ok                  Reports to A that its snapshot has reached B (or status=failed).
report-unreachable A B                         Reports to A that B is unreachable.
restart N                                      Restarts server N. Only data that was already written is kept.
send-snapshot A B                              Sends a snapshot from A to B.
set-randomized-election-timeout N timeout=TICKS Sets the election timeout of server N.
stabilize [IDS]                                Runs these servers (default: all) and delivers their messages until they are idle.
state [IDS]                                    Prints the term, role, log and cursors of each server.
status N                                       Prints the progress of all followers according to leader N.
tick N COUNT                                   Advances the clock of server N.
tick-all COUNT                                 Advances the clocks of all running servers together, as leases require.
tick-election N                                Advances the clock of server N by an election timeout.
tick-heartbeat N                               Advances the clock of server N by a heartbeat interval.
transfer-leadership from=A to=B                Transfers leadership from A to B.
";

/// Runs a command and returns its output, or `ok` if there is none.
pub(super) fn run(env: &mut Env, directive: &Directive) -> Result<String, Fatal> {
    env.out.take();
    env.recorder.iter().for_each(|recorder| recorder.set_line(directive.line));
    let result = execute(env, directive);
    if let Err(Stop::Fatal(fatal)) = &result
        && !fatal.is_violation
    {
        // Recording what a command has done beyond a limit could take long.
        return Err(fatal.clone());
    }

    if result.is_err() {
        // It may have ended before it came to all of its arguments.
        directive.read(|_| true).for_each(drop);
    }
    for id in env.ids() {
        env.add_work(id, 1)?;
        env.record(id, Trigger::Command);
        env.observe(id)?;
    }
    if let (Err(Stop::Error(error)), Some(recorder)) = (&result, &env.recorder) {
        recorder.note(&format!("{}: {error}", directive.command));
    }
    match result {
        Ok(()) => {}
        Err(Stop::Error(error)) if env.out.is_quiet() => return Ok(error),
        Err(Stop::Error(error)) => env.out.push(&error),
        Err(Stop::Fatal(fatal)) => return Err(fatal),
    }
    let text = env.out.take();
    Ok(if text.is_empty() { "ok".to_owned() } else { text })
}

/// Runs a command that changes nothing, without the checks of safety.
pub(super) fn look(env: &mut Env, directive: &Directive) -> Result<String, Fatal> {
    env.out.set_level("debug");
    env.out.take();
    match execute(env, directive) {
        Ok(()) => Ok(env.out.take()),
        Err(Stop::Error(error)) => Err(Fatal::new(error)),
        Err(Stop::Fatal(fatal)) => Err(fatal),
    }
}

fn execute(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    match &*directive.command {
        "_breakpoint" => {}
        "add-nodes" => add_nodes(env, directive)?,
        "campaign" => server(env, directive)?.raw.campaign(),
        "compact" => {
            server(env, directive)?.compact(directive.number(1)?)?;
            raft_log(env, directive)?;
        }
        "connect" | "cut" | "heal" | "partition" => env.change_links(directive)?,
        "copy-msgs" => copy_msgs(env, directive)?,
        "crash" => env.crash(directive.node(0)?)?,
        "damage-msgs" => damage_msgs(env, directive)?,
        "delay-entries" => server(env, directive)?.delay_entries(),
        "deliver-msgs" => deliver_msgs(env, directive)?,
        "entries-fetched" => server(env, directive)?.entries_fetched(),
        "forget-leader" => server(env, directive)?.raw.forget_leader(),
        "hold-msgs" => hold_msgs(env, directive)?,
        "log-level" => set_level(env, directive.word(0)?)?,
        "members" => members(env, directive)?,
        "process-append-thread" => {
            each(env, directive, "processing append thread", Env::process_append_thread)?;
        }
        "process-apply-thread" => {
            each(env, directive, "processing apply thread", Env::process_apply_thread)?;
        }
        "process-ready" => each(env, directive, "handling Ready", Env::process_ready)?,
        "propose" => propose(env, directive)?,
        "propose-conf-change" => propose_conf_change(env, directive)?,
        "raft-log" => raft_log(env, directive)?,
        "raft-state" => raft_state(env)?,
        "read-index" => read_index(env, directive)?,
        "release-msgs" => env.release(),
        "report-snapshot" => report_snapshot(env, directive)?,
        "report-unreachable" => report_unreachable(env, directive)?,
        "restart" => env.restart(directive.node(0)?)?,
        "send-snapshot" => send_snapshot(env, directive)?,
        "set-randomized-election-timeout" => set_election_timeout(env, directive)?,
        "stabilize" => stabilize(env, directive)?,
        "state" => state(env, directive)?,
        "status" => status(env, directive)?,
        "tick" => tick(env, directive, |_| directive.number(1))?,
        "tick-all" => tick_all(env, directive)?,
        "tick-election" => tick(env, directive, |config| Ok(config.election_ticks.into()))?,
        "tick-heartbeat" => tick(env, directive, |config| Ok(config.heartbeat_ticks.into()))?,
        "transfer-leadership" => transfer_leadership(env, directive)?,
        _ => return Err(Stop::Error("unknown command".to_owned())),
    }
    Ok(())
}

fn server<'a>(env: &'a mut Env, directive: &Directive) -> Result<&'a mut ScriptNode, Fatal> {
    env.node_mut(directive.node(0)?)
}

fn add_nodes(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let count = directive.number(0)?;
    let mut template = Template::default();
    for arg in &directive.args[1..] {
        for value in &arg.values {
            arg.is_read.set(set(&mut template, &arg.key, value)?);
        }
    }
    if template.snapshot != Snapshot::default() {
        if template.snapshot.meta.last.index <= 1 {
            return Err(Stop::Error("index must be specified as > 1 due to bootstrap".to_owned()));
        }
        template.snapshot.meta.last.term = 1;
    }
    env.add_nodes(count, &template)
}

/// Sets an option for new nodes. Returns whether there is such an option.
fn set(template: &mut Template, key: &str, value: &str) -> Result<bool, Stop> {
    let flag = || golang::parse_bool(value).map_err(Fatal::new);
    let conf_state = &mut template.snapshot.meta.conf_state;
    let config = &mut template.config;
    match key {
        "voters" => conf_state.voters.push(node(value)?),
        "learners" => conf_state.learners.push(node(value)?),
        "index" => {
            config.applied = number(value)?;
            limits::INDEX.check(config.applied)?;
            template.snapshot.meta.last.index = config.applied;
        }
        "content" => return Err(Fatal::new("content= is not supported").into()),
        "inflight" => config.inflight_max = number(value)?,
        "async-storage-writes" => template.is_async = flag()?,
        "prevote" => config.pre_vote = flag()?,
        "checkquorum" => config.check_quorum = flag()?,
        "disable-conf-change-validation" => config.disable_conf_change_validation = flag()?,
        "step-down-on-removal" => config.step_down_on_removal = flag()?,
        "max-committed-size-per-ready" => {
            let bytes = number(value)?;
            config.apply_bytes_max = if bytes == 0 { u64::MAX } else { bytes };
        }
        "read-only" => config.read_mode = read_mode(value)?,
        "append-bytes-max" => config.append_bytes_max = number(value)?,
        "disable-proposal-forwarding" => config.disable_proposal_forwarding = flag()?,
        "commit-hints" => config.commit_hints = flag()?,
        "lazy-commits" => config.lazy_commits = flag()?,
        "eager-appends" => config.eager_appends = flag()?,
        "election-ticks" => {
            config.election_ticks = number::<NonZeroU32>(value)?.get();
            limits::TICKS.check(config.election_ticks)?;
        }
        "unordered-writes" => template.has_unordered_writes = flag()?,
        "inflight-bytes-max" => config.inflight_bytes_max = number(value)?,
        "uncommitted-bytes-max" => config.uncommitted_bytes_max = number(value)?,
        "write-ticks-max" => config.write_ticks_max = number(value)?,
        _ => return Ok(false),
    }
    Ok(true)
}

fn read_mode(value: &str) -> Result<ReadMode, Stop> {
    match value {
        "safe" => Ok(ReadMode::Safe),
        "lease-based" => Ok(ReadMode::Lease),
        _ => Err(Stop::Error(format!("invalid read-only option \"{value}\""))),
    }
}

fn set_level(env: &mut Env, name: &str) -> Result<(), Stop> {
    if env.out.set_level(name) {
        return Ok(());
    }
    let words = "log levels must be either of [DEBUG INFO WARN ERROR FATAL NONE]";
    Err(Stop::Error(words.to_owned()))
}

fn members(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    for id in named_or_all(env, directive)? {
        env.add_work(id, 1)?;
        let line = format!("{id:?} {}", env.node(id)?.raw.membership());
        env.out.line(&line);
    }
    Ok(())
}

/// The servers in the arguments, or if there are none, all of them.
fn named_or_all(env: &Env, directive: &Directive) -> Result<Vec<NodeId>, Fatal> {
    let ids = directive.nodes()?;
    Ok(if ids.is_empty() { env.ids() } else { ids })
}

/// Calls `what` for each of the servers, with a header if there are several.
fn each(
    env: &mut Env,
    directive: &Directive,
    what: &str,
    run: impl Fn(&mut Env, NodeId) -> Result<(), Stop>,
) -> Result<(), Stop> {
    let ids = directive.nodes()?;
    if let [id] = ids[..] {
        return run(env, id);
    }
    for id in ids {
        env.out.line(&format!("> {id} {what}"));
        env.indented(|env| run(env, id))?;
    }
    Ok(())
}

fn propose(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let data = directive.word(1)?.to_owned().into_bytes().into();
    let server = server(env, directive)?;
    directive.check_read()?;
    let refused = server.raw.propose(data);
    refused.map(drop).map_err(|_| dropped())
}

/// The same error as in etcd, for a proposal that was refused.
fn dropped() -> Stop {
    Stop::Error("raft proposal dropped".to_owned())
}

fn propose_conf_change(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let id = directive.node(0)?;
    let mut v1 = false;
    let mut change = ConfChange::default();
    for arg in directive.read(|arg| !arg.is_bare()) {
        for value in &arg.values {
            match arg.key.as_str() {
                "v1" => v1 = golang::parse_bool(value).map_err(Stop::Error)?,
                "transition" => change.transition = transition(value)?,
                key => return Err(Stop::Error(format!("unknown command {key}"))),
            }
        }
    }
    let tokens = parse_changes(&directive.input).map_err(Stop::Error)?;
    if v1 && (tokens.len() != 1 || change.transition != Transition::Auto) {
        return Err(Stop::Error(
            "v1 conf change can only have one operation and no transition".to_owned(),
        ));
    }
    for token in &tokens {
        let single = token.change().ok_or_else(|| Fatal::new("there is no node 0"))?;
        change.changes.push(single);
    }
    let kind = if v1 { EntryKind::ConfChange } else { EntryKind::ConfChangeV2 };
    let entry = Entry { kind, data: change.encode() };
    let refused = env.node_mut(id)?.raw.propose_entries(vec![entry]);
    refused.map(drop).map_err(|_| dropped())
}

fn transition(name: &str) -> Result<Transition, Stop> {
    match name {
        "auto" => Ok(Transition::Auto),
        "implicit" => Ok(Transition::JointImplicit),
        "explicit" => Ok(Transition::JointExplicit),
        _ => Err(Stop::Error(format!("unknown transition {name}"))),
    }
}

fn raft_log(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let node = env.node(directive.node(0)?)?;
    let log = node.log()?;
    let (first, last) = (node.first(), node.last());
    if log.is_empty() {
        env.out.push(&format!("log is empty: first index={first}, last index={last}"));
    }
    for entry in log.iter() {
        env.out.line(&describe_entry(entry));
    }
    Ok(())
}

fn raft_state(env: &mut Env) -> Result<(), Stop> {
    for id in env.ids() {
        if env.is_stopped(id) {
            env.out.line(&format!("{id}: stopped"));
            continue;
        }
        let raw = &env.node(id)?.raw;
        let kind = if raw.membership().is_voter(id) { "Voter" } else { "Non-Voter" };
        let (state, leader) = (state_name(raw.role()), lead(raw.leader()));
        let line = format!("{id}: {state} ({kind}) Term:{} Lead:{leader}", raw.term());
        env.out.line(&line);
    }
    Ok(())
}

fn read_index(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let context = directive.word(1)?.to_owned().into_bytes().into();
    env.read_index(directive.node(0)?, context)
}

fn report_snapshot(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let (id, peer) = (directive.node(0)?, directive.node(1)?);
    let arrived = match directive.value("status")? {
        "ok" => true,
        "failed" => false,
        other => return Err(Fatal::new(format!("unknown status {other}")).into()),
    };
    env.node_mut(id)?.raw.report_snapshot(peer, arrived);
    Ok(())
}

fn report_unreachable(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let (id, peer) = (directive.node(0)?, directive.node(1)?);
    env.node(peer)?;
    env.node_mut(id)?.raw.report_unreachable(peer);
    Ok(())
}

fn send_snapshot(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let (from, to) = (directive.node(0)?, directive.node(1)?);
    env.node(to)?;
    let node = env.node(from)?;
    let body = Body::InstallSnapshot { snapshot: Box::new(node.latest_snapshot()) };
    let message = Message { from, to, term: node.raw.term(), body };
    env.out.push(&EtcdMessage::of(&message).describe(""));
    Ok(env.send(message)?)
}

fn set_election_timeout(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let ticks = number(directive.value("timeout")?)?;
    if ticks == 0 {
        return Err(Fatal::new("an election timeout is not 0").into());
    }
    server(env, directive)?.raw.set_election_timeout(ticks);
    Ok(())
}

fn stabilize(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let ids = named_or_all(env, directive)?;
    let level = env.out.level();
    let result = stabilize_at_level(env, directive, &ids);
    env.out.restore_level(level);
    result
}

fn stabilize_at_level(env: &mut Env, directive: &Directive, ids: &[NodeId]) -> Result<(), Stop> {
    directive.values("log-level").try_for_each(|level| set_level(env, level))?;
    env.stabilize(ids)
}

fn state(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    for id in named_or_all(env, directive)? {
        env.add_work(id, 1)?;
        let status = env.node(id)?.raw.status();
        let line =
            if env.is_stopped(id) { format!("{id:?} is stopped") } else { state_line(&status) };
        env.out.line(&line);
    }
    Ok(())
}

pub(super) fn state_line(status: &Status) -> String {
    let at = At {
        node: status.id,
        term: status.hard_state.term,
        role: status.soft_state.role,
        last: status.last,
        commit: status.hard_state.commit,
        applied: status.applied,
    };
    at.to_string()
}

fn status(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let node = env.node(directive.node(0)?)?;
    if node.raw.role() != RoleKind::Leader {
        return Ok(());
    }
    let status = node.raw.status();
    let progress = status.progress.iter().map(|(id, progress)| (*id, progress));
    let lines = progress_lines(progress, node.window());
    env.out.push(&lines);
    Ok(())
}

fn tick(
    env: &mut Env,
    directive: &Directive,
    ticks: impl Fn(&Config) -> Result<u64, Fatal>,
) -> Result<(), Stop> {
    let id = directive.node(0)?;
    let ticks = ticks(&env.node(id)?.config)?;
    env.safety.drifted();
    advance_clock(env, id, ticks)
}

fn tick_all(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let ticks = directive.number(0)?;
    for id in env.ids() {
        if !env.is_stopped(id) {
            advance_clock(env, id, ticks)?;
        }
    }
    Ok(())
}

fn advance_clock(env: &mut Env, id: NodeId, ticks: u64) -> Result<(), Stop> {
    limits::TICKS.check(ticks)?;

    for _ in 0..ticks {
        env.add_work(id, limits::STEP_WORK)?;
        env.node_mut(id)?.tick();
        env.observe(id)?;
    }
    Ok(())
}

fn transfer_leadership(env: &mut Env, directive: &Directive) -> Result<(), Stop> {
    let (from, to) = (node(directive.value("from")?)?, node(directive.value("to")?)?);
    env.node(to)?;
    env.node_mut(from)?.raw.transfer_leader(to);
    Ok(())
}
