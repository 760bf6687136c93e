//! The options that a store remembers from one start to the next.
//!
//! An option comes from the command line, or else from its variable, or else from the last start.
//! `--unset` makes the store forget it. Options are saved as they were typed, in the note of the
//! `store` file, and pass through the same parser again.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;

use clap::ArgMatches;
use clap::parser::ValueSource;

use super::args::{AccessArgs, CliCommand, ClusterArgs, Invocation, ServerArgs, program};
use super::error::RunError;
use super::variables::flag;
use crate::text::one_line;

/// All options of `server` and `cluster`, except those that say which store this is, or that only create it.
pub(super) const REMEMBERED: [&str; 18] = [
    "listen",
    "listen-peers",
    "advertise",
    "advertise-clients",
    "zone",
    "port",
    "max-clients",
    "max-memory",
    "idle-timeout",
    "password-file",
    "no-password",
    "tls",
    "no-tls",
    "reads",
    "election-timeout",
    "metrics",
    "log",
    "wal",
];

/// The store saves these when it binds them, since their defaults depend on other options.
const BOUND: [&str; 2] = ["listen", "listen-peers"];

/// What a command line changes about the saved settings.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Changes {
    given: Values,
    unset: Vec<String>,
}

impl Changes {
    pub(super) fn of_matches(matches: &ArgMatches) -> Changes {
        let value = |name: &str| {
            let id = name.replace('-', "_");
            let mut values = matches.try_get_raw(&id).ok()??;
            let is_given = matches.value_source(&id) == Some(ValueSource::CommandLine);
            values.next().filter(|_| is_given).map(OsString::from)
        };
        let given = REMEMBERED.into_iter().filter_map(|name| Some((name, value(name)?))).collect();

        let unset = matches.try_get_many::<String>("unset").ok().flatten();
        Changes { given, unset: unset.into_iter().flatten().cloned().collect() }
    }

    pub(super) fn unsets(&self, name: &str) -> bool {
        self.unset.iter().any(|unset| unset == name)
    }

    /// For a command that a program has put together, where a default counts as not given.
    pub(super) fn of_command(command: &CliCommand) -> Changes {
        let Ok(default) = Invocation::parse_alone(["raftkv"]) else { return Changes::default() };
        let default = values(&default.command);

        let mut given = values(command);
        given.retain(|name, value| default.get(name) != Some(value));
        let unset = command.serve().map(|serve| serve.unset.clone());
        Changes { given, unset: unset.unwrap_or_default() }
    }

    pub(super) fn of_access(access: &AccessArgs) -> Changes {
        let AccessArgs { password_file, tls, no_tls, no_password } = access.clone();
        let given = given([
            ("password-file", password_file.map(Into::into)),
            ("no-password", no_password.then(|| "true".into())),
            ("tls", tls.map(Into::into)),
            ("no-tls", no_tls.then(|| "true".into())),
        ]);
        Changes { given, unset: Vec::new() }
    }
}

type Values = BTreeMap<&'static str, OsString>;

fn given(all: impl IntoIterator<Item = (&'static str, Option<OsString>)>) -> Values {
    all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
}

/// Returns the remembered options of a command, as they would be typed.
fn values(command: &CliCommand) -> Values {
    let text = |value: &dyn fmt::Display| Some(OsString::from(value.to_string()));
    let Some(serve) = command.serve() else { return Values::new() };
    let mut values = given([
        ("max-clients", text(&serve.max_clients)),
        ("max-memory", serve.max_memory.and_then(|bytes| text(&bytes))),
        ("idle-timeout", text(&serve.idle_timeout)),
        ("reads", text(&serve.reads)),
        ("election-timeout", text(&serve.election_timeout.as_millis())),
        ("metrics", serve.metrics.clone().map(Into::into)),
        ("log", text(&serve.log)),
        ("wal", serve.wal.and_then(|route| text(&route))),
    ]);
    values.extend(Changes::of_access(&serve.access).given);
    values.extend(match command {
        CliCommand::Cluster(args) => given([("port", text(&args.port))]),
        CliCommand::Server(args) => given([
            ("advertise", args.advertise.clone().map(Into::into)),
            ("advertise-clients", args.advertise_clients.clone().map(Into::into)),
            ("zone", args.zone.as_ref().and_then(|zone| text(zone))),
        ]),
        _ => Values::new(),
    });
    values
}

/// The note in the `store` file, with a line `name=value` for each setting. Unknown ones are kept.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SavedSettings(BTreeMap<String, String>);

impl SavedSettings {
    pub(super) fn parse(text: &str) -> SavedSettings {
        let pairs = text.lines().filter_map(|line| line.split_once('='));
        SavedSettings(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect())
    }

    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.0.get(name).map(String::as_str)
    }

    pub(super) fn set(&mut self, name: &str, value: impl fmt::Display) {
        self.0.insert(name.to_owned(), one_line(&value.to_string()));
    }

    /// Takes the options of another store in this process, but keeps what describes this one.
    pub(super) fn with_options_of(mut self, other: &SavedSettings) -> SavedSettings {
        let is_own =
            |name: &str| BOUND.contains(&name) || name.starts_with("advertise") || name == "zone";
        let is_shared = |name: &str| REMEMBERED.contains(&name) && !is_own(name);
        self.0.retain(|name, _| !is_shared(name));
        self.0.extend(other.0.clone().into_iter().filter(|(name, _)| is_shared(name)));
        self
    }

    pub(super) fn apply(&mut self, Changes { given, unset }: &Changes) {
        self.0.retain(|name, _| !unset.contains(name));
        for (with, without) in [("password-file", "no-password"), ("tls", "no-tls")] {
            if given.contains_key(without) {
                self.0.remove(with);
            } else if given.contains_key(with) || self.0.contains_key(with) {
                self.0.remove(without);
            }
        }

        for (&name, value) in given.iter().filter(|(name, _)| !BOUND.contains(name)) {
            match std::path::absolute(value) {
                // The next start may have a different working directory.
                Ok(path) if ["password-file", "tls"].contains(&name) => {
                    self.set(name, path.display());
                }
                _ => self.set(name, value.to_string_lossy().trim()),
            }
        }
    }

    /// Applies the changes of this start, and returns its command with all saved options.
    pub(super) fn resume(&mut self, now: Invocation) -> Result<Invocation, RunError> {
        self.apply(&now.changes);
        let name = if matches!(now.command, CliCommand::Server(_)) { "server" } else { "cluster" };
        let program = program();
        let options = program.find_subcommand(name).unwrap_or(&program).get_arguments();

        let mut line = ["raftkv", name, "--data=."].map(OsString::from).to_vec();
        let mut kept = Vec::new();
        for (long, arg) in options.filter_map(|arg| Some((arg.get_long()?, arg))) {
            let is_resumed = REMEMBERED.contains(&long) && !BOUND.contains(&long);
            let Some(saved) = self.get(long).filter(|_| is_resumed) else { continue };
            let given = now.changes.given.get(long);
            let word = match arg.get_action().takes_values() {
                true => flag(long, given.map_or(saved.as_ref(), OsString::as_os_str)),
                false => format!("--{long}").into(),
            };
            kept.extend(given.is_none().then(|| word.display().to_string()));
            line.push(word);
        }
        let kept = kept.join(" ");
        let whole = Invocation::parse_alone(line).map_err(|error| {
            let why = error.to_string();
            let why = why.lines().next().unwrap_or_default().trim_start_matches("error: ");
            RunError::Saved(why.to_owned())
        })?;

        log::set_max_level(whole.command.log_level());
        if !kept.is_empty() {
            log::info!("options from the last start, which --unset removes: {kept}");
        }
        let command = match (now.command, whole.command) {
            (CliCommand::Server(args), CliCommand::Server(saved)) => {
                let ServerArgs { advertise, advertise_clients, zone, serve, .. } = saved;
                CliCommand::Server(ServerArgs { advertise, advertise_clients, zone, serve, ..args })
            }
            (CliCommand::Cluster(args), CliCommand::Cluster(ClusterArgs { port, serve, .. })) => {
                CliCommand::Cluster(ClusterArgs { port, serve, ..args })
            }
            (command, _) => command,
        };
        Ok(Invocation { command, ..now })
    }
}

impl fmt::Display for SavedSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|(name, value)| writeln!(f, "{name}={value}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ALL: &str = "--advertise a:1 --max-clients 5 --max-memory 1gb --idle-timeout 1m \
        --password-file /p --tls /t --reads lease --election-timeout 2s --metrics a:2 --log error \
        --zone z --advertise-clients a:3 --wal written";

    fn parse(options: &str) -> Invocation {
        Invocation::parse_alone(format!("raftkv server --data d {options}").split_whitespace())
            .unwrap()
    }

    /// Returns what the last of several starts runs with.
    fn after(starts: impl IntoIterator<Item = Invocation>) -> Invocation {
        let mut note = String::new();
        let resumed = starts.into_iter().map(|start| {
            let mut saved = SavedSettings::parse(&note);
            let whole = saved.resume(start).unwrap();
            note = saved.to_string();
            whole
        });
        resumed.reduce(|_, last| last).unwrap()
    }

    #[test]
    fn every_option_is_remembered_or_names_the_store() {
        let naming =
            ["data", "id", "peers", "join", "cluster-id", "stores", "unset", "allow-memory-fs"];
        for name in ["server", "cluster"] {
            for arg in program().find_subcommand(name).unwrap().get_arguments() {
                let long = arg.get_long().unwrap();
                assert!(REMEMBERED.contains(&long) || naming.contains(&long), "{long}");
                assert!(arg.get_env().is_some(), "{long}");
            }
        }
    }

    #[test]
    fn an_option_is_kept_until_it_is_given_again_or_unset() {
        let runs_as = |starts: &[&str], expected: &str| {
            let whole = after(starts.iter().copied().map(parse));
            let expected = parse(expected);
            assert_eq!(whole.command, expected.command, "{starts:?}");
        };
        runs_as(&[ALL, "--wal direct", ""], &ALL.replace("written", "direct"));
        runs_as(&[ALL, "--reads index", ""], &ALL.replace("lease", "index"));
        runs_as(&[ALL, &format!("--unset {}", REMEMBERED.join(",")), ""], "");
        runs_as(&["--tls /t", "--no-tls", ""], "--no-tls");
        runs_as(&["--no-tls", "--tls /t", "--unset tls"], "");
        runs_as(&["--password-file /p", "--no-password", ""], "--no-password");
        runs_as(&["--no-password", "--password-file /p", "--unset password-file"], "");
    }

    #[test]
    fn a_zone_is_remembered_and_belongs_to_one_store() {
        let zone = |starts: &[&str]| match after(starts.iter().copied().map(parse)).command {
            CliCommand::Server(args) => args.zone,
            other => panic!("{other:?}"),
        };
        assert_eq!(zone(&["--zone a", "--zone b.1", ""]), "b.1".parse().ok());
        assert_eq!(zone(&["--zone a", "--unset zone", ""]), None);

        let [own, other] = ["zone=a\n", "log=off\nzone=b\n"].map(SavedSettings::parse);
        assert_eq!(own.with_options_of(&other).to_string(), "log=off\nzone=a\n");
    }

    #[test]
    fn a_command_from_a_program_follows_the_same_rule() {
        let starts = [ALL, ""].map(|options| Invocation::from(parse(options).command));
        assert_eq!(after(starts).command, parse(ALL).command);
    }

    #[test]
    fn a_note_round_trips() {
        let text = "later=x=y\nlisten=[::1]:7001\npassword-file=/etc/raftkv/pass word\n";
        assert_eq!(SavedSettings::parse(text).to_string(), text);
    }
}
