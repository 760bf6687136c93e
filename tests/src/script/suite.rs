//! The five kinds of scripts.

use std::fmt;

use super::Options;
use super::confchange::Changer;
use super::env::Env;
use super::grammar::Directive;
use super::help::Vocabulary;
use super::limits::{self, Work};
use super::moves::{self, MoveScript};
use super::stores::StoreScript;
use super::{commands, quorum, stores};
use crate::record::Recorder;

const LOOKING_COMMANDS: [&str; 6] =
    ["members", "raft-log", "raft-state", "regions", "state", "status"];
const QUORUM_COMMANDS: [&str; 2] = ["committed", "vote"];
const CONF_CHANGE_COMMANDS: [&str; 3] = ["simple", "enter-joint", "leave-joint"];

/// Returns whether any kind of script has this command.
pub(super) fn is_command(word: &str) -> bool {
    commands::COMMANDS
        .lines()
        .chain(moves::COMMANDS.lines())
        .any(|help| help.split(' ').next() == Some(word))
        || word == "help"
        || stores::is_command(word)
        || QUORUM_COMMANDS.contains(&word)
        || CONF_CHANGE_COMMANDS.contains(&word)
}

/// Ends the script, because it's invalid or violates a safety check. Note that errors from the core
/// are normal output.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Fatal {
    reason: String,
    /// It was a safety check.
    pub(super) is_violation: bool,
    /// The arguments were wrong, so the form of the command will help.
    pub(super) is_misuse: bool,
}

impl Fatal {
    pub(crate) fn new(reason: impl Into<String>) -> Fatal {
        Fatal { reason: reason.into(), is_violation: false, is_misuse: false }
    }

    pub(super) fn misuse(reason: impl Into<String>) -> Fatal {
        Fatal { is_misuse: true, ..Fatal::new(reason) }
    }

    pub(super) fn violation(reason: impl Into<String>) -> Fatal {
        Fatal { is_violation: true, ..Fatal::new(reason) }
    }
}

impl fmt::Display for Fatal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.reason)
    }
}

/// The kinds of scripts, and their state.
pub(super) enum Suite {
    /// Servers, and the messages between them.
    Interaction(Box<Env>),
    /// Complete stores with their disks and clients, in simulated time.
    Stores(Box<StoreScript>),
    /// Servers, and coarse moves.
    Moves(Box<MoveScript>),
    /// Calculations with quorums.
    Quorum(Work),
    /// Changes of the membership.
    ConfChange(Changer),
}

impl Suite {
    /// The first command shows what kind of script it is. If that command is unknown, the script
    /// counts as an interaction, which reports it.
    pub(super) fn of(first: &Directive, options: &Options, recorder: Option<Recorder>) -> Suite {
        match first.command.as_str() {
            first if QUORUM_COMMANDS.contains(&first) => Suite::Quorum(Work::default()),
            "stores" => Suite::Stores(Box::new(StoreScript::new(recorder))),
            "group" => Suite::Moves(Box::new(MoveScript::new(recorder))),
            first if CONF_CHANGE_COMMANDS.contains(&first) => Suite::ConfChange(Changer::default()),
            _ => Suite::Interaction(Env::boxed(options, recorder)),
        }
    }

    pub(super) fn vocabulary(&self) -> Vocabulary {
        match self {
            Suite::Stores(_) => Vocabulary::Stores,
            Suite::Moves(_) => Vocabulary::Moves,
            Suite::Interaction(env) if !env.ids().is_empty() => Vocabulary::Core,
            Suite::Interaction(_) | Suite::Quorum(_) | Suite::ConfChange(_) => Vocabulary::Start,
        }
    }

    /// Runs a command that only prints, after a violation has ended the script.
    pub(super) fn look(&mut self, directive: &Directive) -> Result<String, Fatal> {
        match self {
            Suite::Interaction(env) if LOOKING_COMMANDS.contains(&&*directive.command) => {
                commands::look(env, directive)
            }
            Suite::Stores(stores) if LOOKING_COMMANDS.contains(&&*directive.command) => {
                stores.only_look(directive)
            }
            Suite::Moves(moves) if directive.command == "state" => Ok(moves.state()),
            _ => Err(Fatal::new(
                "the run has ended with a violation. `state` shows it, and `save` keeps it",
            )),
        }
    }

    /// Runs a command and returns its output.
    pub(super) fn run(&mut self, directive: &Directive) -> Result<String, Fatal> {
        limits::check_command(directive)?;
        match self {
            Suite::Interaction(env) => commands::run(env, directive),
            Suite::Stores(stores) => stores.run(directive),
            Suite::Moves(moves) => moves.run(directive),
            Suite::Quorum(work) => quorum::run(directive, work),
            Suite::ConfChange(changer) => changer.run(directive),
        }
    }
}
