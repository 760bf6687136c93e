//! Reads options from `RAFTKV_` variables, in the same way for all subcommands.
//!
//! The variables are added to the command line before it is parsed. Left to itself, clap would take
//! an empty variable for a value, and let a variable conflict with the command line.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;

use clap::builder::BoolishValueParser;
use clap::builder::TypedValueParser as _;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

use super::saved::REMEMBERED;
use crate::options;

const PREFIX: &str = "RAFTKV_";

/// Every option or argument with one of these ids has the variable, in each subcommand.
const SHARED: [(&str, &str); 14] = [
    ("address", "RAFTKV_ADDRESS"),
    ("cluster_id", "RAFTKV_CLUSTER_ID"),
    ("data", "RAFTKV_DATA"),
    ("id", "RAFTKV_ID"),
    ("listen", "RAFTKV_LISTEN"),
    ("log", "RAFTKV_LOG"),
    ("no_password", "RAFTKV_NO_PASSWORD"),
    ("password_file", "RAFTKV_PASSWORD_FILE"),
    ("peers", "RAFTKV_PEERS"),
    ("port", "RAFTKV_PORT"),
    ("stores", "RAFTKV_STORES"),
    ("tls", "RAFTKV_TLS"),
    ("unset", "RAFTKV_UNSET"),
    ("wal", "RAFTKV_WAL"),
];

/// Images and scripts use these to describe the program, rather than to configure it. `cargo run`
/// passes on those of our build script.
const NOT_OPTIONS: [&str; 10] =
    ["BIN", "HOME", "IMAGE", "RELEASE", "REVISION", "SHA256", "TAG", "URL", "USER", "VERSION"];

/// Gives the options their variables, here and in all subcommands.
pub(super) fn declare(command: Command) -> Command {
    let name = command.get_name().to_owned();
    let declare_one = |arg: Arg| match (name.as_str(), arg.get_id().as_str()) {
        // The benchmark's own stores are not those that the variables describe.
        ("bench", "data" | "stores") => arg,
        (_, id) => match SHARED.iter().find(|(shared, _)| *shared == id) {
            Some((_, variable)) => arg.env(variable),
            None => arg,
        },
    };
    command.mut_args(declare_one).mut_subcommands(declare)
}

/// Keeps clap from reading the variables, here and in all subcommands.
pub(super) fn conceal(command: Command) -> Command {
    command.mut_args(|arg| arg.env(None)).mut_subcommands(conceal)
}

/// The variables that have a value and may be meant for this program.
#[derive(Debug, Default)]
pub(super) struct Variables(BTreeMap<String, OsString>);

impl Variables {
    pub(super) fn new(all: impl IntoIterator<Item = (OsString, OsString)>) -> Variables {
        let own = all.into_iter().filter_map(|(name, value)| {
            // The first line of an environment file may start with a byte order mark.
            let name = name.to_str()?.trim_start_matches('\u{feff}').trim();
            let is_own = name.to_ascii_uppercase().starts_with(PREFIX);
            let value = is_own.then(|| unwrapped(value))?;
            (!value.is_empty() && !is_service_link(name, &value)).then(|| (name.to_owned(), value))
        });
        Variables(own.collect())
    }

    /// Returns the line with the variables of all options that it doesn't decide by itself.
    pub(super) fn add_to(
        &self,
        program: &Command,
        mut line: Vec<OsString>,
    ) -> Result<Vec<OsString>, String> {
        let lenient = conceal(program.clone()).ignore_errors(true);
        // The line asks for help.
        let Ok(matches) = lenient.try_get_matches_from(&line) else { return Ok(line) };
        let (command, given) = match matches.subcommand() {
            Some((name, given)) => (program.find_subcommand(name).unwrap_or(program), given),
            None => (program, &matches),
        };

        let mut words = Vec::new();
        for arg in command.get_arguments().filter(|arg| !is_overridden(command, arg, given)) {
            let Some(value) = self.value_of(arg) else { continue };
            match arg.get_long() {
                Some(long) if arg.get_action().takes_values() => words.push(flag(long, &value)),
                Some(long) => words.extend(switch(command, arg, long, value)?),
                // A bare name could start with a dash.
                None if value.as_encoded_bytes().starts_with(b"-") => {
                    line.push(Path::new(".").join(value).into());
                }
                None => line.push(value),
            }
        }

        let end = line.iter().position(|word| word == "--").unwrap_or(line.len());
        line.splice(end..end, words);
        Ok(line)
    }

    fn value_of(&self, arg: &Arg) -> Option<OsString> {
        let value = self.0.get(arg.get_env()?.to_str()?).cloned();
        if value.is_some() || arg.get_id() != "address" {
            return value;
        }

        // `ctl` and `backup` ask the store that these variables describe.
        let listen = self.0.get("RAFTKV_LISTEN")?.to_str()?;
        let local = || format!("127.0.0.1:{}", options::port_of(listen));
        Some(if options::is_unspecified(listen) { local() } else { listen.to_owned() }.into())
    }

    /// Returns the name of the variable that `flag` in a usage error has got its value from.
    pub(super) fn source_of(&self, flag: &str, value: &str) -> Option<String> {
        let long = flag.strip_prefix("--")?.split(' ').next()?;
        let name = format!("{PREFIX}{}", long.to_uppercase().replace('-', "_"));
        (self.0.get(&name)? == value).then_some(name)
    }

    /// Returns a warning for each variable that no subcommand reads. Values may be secret, so they
    /// are never shown.
    pub(super) fn warnings(&self, program: &Command) -> Vec<String> {
        let args = program.get_subcommands().flat_map(Command::get_arguments);
        let known: Vec<&str> = args.filter_map(|arg| arg.get_env()?.to_str()).collect();
        let unknown = self.0.keys().filter(|name| {
            !known.contains(&name.as_str()) && !NOT_OPTIONS.contains(&&name[PREFIX.len()..])
        });
        unknown.map(|name| format!("{name} is ignored. {}", advice(name, &known))).collect()
    }
}

/// Removes the blanks, carriage returns, quotes and comments that some readers of environment files leave
/// around a value. If a file has that very name, it is kept, or the store would lose its directory.
fn unwrapped(value: OsString) -> OsString {
    let bare = match value.as_encoded_bytes().trim_ascii() {
        [b'"', inner @ .., b'"'] | [b'\'', inner @ .., b'\''] => inner,
        // A comment follows a blank.
        line => line[..memchr::memmem::find(line, b" #").unwrap_or(line.len())].trim_ascii_end(),
    };
    let is_wrapped = bare.len() < value.len() && !Path::new(&value).exists();
    if is_wrapped { OsString::from_vec(bare.to_vec()) } else { value }
}

/// Matches what Kubernetes and Docker set for a service whose name starts with `raftkv`.
fn is_service_link(name: &str, value: &OsString) -> bool {
    let has_port = |(_, rest): (_, &str)| rest.starts_with(|c: char| c.is_ascii_digit());
    name.contains("_SERVICE_")
        || name.rsplit_once("_PORT_").is_some_and(has_port)
        || (name.ends_with("_PORT") && value.to_string_lossy().contains("://"))
}

/// Returns whether the command line leaves no room for the variable of this argument.
fn is_overridden(command: &Command, arg: &Arg, given: &ArgMatches) -> bool {
    let is_given = |id: &str| {
        given.try_contains_id(id).is_ok()
            && given.value_source(id) == Some(ValueSource::CommandLine)
    };
    let excludes = |one: &Arg, other: &Arg| command.get_arg_conflicts_with(one).contains(&other);
    let mut others = command.get_arguments().filter(|other| is_given(other.get_id().as_str()));
    let mut unset = given.try_get_many::<String>("unset").ok().flatten().into_iter().flatten();
    let mut earlier = command.get_positionals().take_while(|other| *other != arg);

    let is_for_other_stores = match (command.get_name(), arg.get_id().as_str()) {
        ("bench", "password_file" | "tls") => !is_given("addr"),
        ("bench", "wal") => is_given("sync"),
        _ => false,
    };
    is_for_other_stores
        || others.any(|other| other == arg || excludes(arg, other) || excludes(other, arg))
        || unset.any(|name| Some(name.as_str()) == arg.get_long())
        || (arg.is_positional() && earlier.any(|other| !is_given(other.get_id().as_str())))
}

pub(super) fn flag(long: &str, value: impl AsRef<std::ffi::OsStr>) -> OsString {
    let mut word = OsString::from(format!("--{long}="));
    word.push(value);
    word
}

/// Returns the word for an option without a value. "False" also undoes an earlier start's "true".
fn switch(
    command: &Command,
    arg: &Arg,
    long: &str,
    value: OsString,
) -> Result<Option<OsString>, String> {
    let can_unset = command.get_arguments().any(|arg| arg.get_id() == "unset");
    match BoolishValueParser::new().parse(command, None, value) {
        Ok(true) => Ok(Some(format!("--{long}").into())),
        Ok(false) => Ok((can_unset && REMEMBERED.contains(&long)).then(|| flag("unset", long))),
        Err(_) => {
            let name = arg.get_env().unwrap_or_default().display();
            Err(format!("invalid value for {name}: use true or false, 1 or 0, or yes or no"))
        }
    }
}

fn advice(name: &str, known: &[&str]) -> String {
    let name = name[PREFIX.len()..].to_ascii_uppercase();
    if name.contains("PASS") && !name.contains("FILE") && !name.starts_with("NO") {
        return "Write the password to a file, and name that in RAFTKV_PASSWORD_FILE".to_owned();
    }

    let likeness = |other: &str| strsim::jaro_winkler(&name, &other[PREFIX.len()..]);
    let closest = known.iter().max_by(|a, b| likeness(a).total_cmp(&likeness(b)));
    match closest.filter(|closest| likeness(closest) > 0.8) {
        Some(closest) => format!("Did you mean {closest}?"),
        None => "See `raftkv server --help` for the variables".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::args::program;

    fn variables(list: &str) -> Variables {
        let pairs = list.split(' ').map(|pair| pair.split_once('=').unwrap());
        Variables::new(pairs.map(|(name, value)| (name.into(), value.into())))
    }

    /// Returns the words that the variables add to the line.
    fn added(list: &str, line: &str) -> String {
        let line: Vec<OsString> = line.split(' ').map(OsString::from).collect();
        let whole = variables(list).add_to(&program(), line.clone()).unwrap();
        whole[line.len()..].join(" ".as_ref()).into_string().unwrap()
    }

    #[test]
    fn all_subcommands_read_the_same_variables() {
        let list = "RAFTKV_DATA=d RAFTKV_PASSWORD_FILE=p RAFTKV_LISTEN=0.0.0.0:9";
        for (line, words) in [
            ("raftkv", "--data=d --password-file=p"),
            ("raftkv server", "--data=d --listen=0.0.0.0:9 --password-file=p"),
            ("raftkv ctl stores", "--address=127.0.0.1:9 --password-file=p"),
            ("raftkv backup --address a:1 f", "--password-file=p"),
            ("raftkv backup f", "--address=127.0.0.1:9 --password-file=p"),
            ("raftkv restore f", "d --listen=0.0.0.0:9 --password-file=p"),
            ("raftkv wal verify", "d"),
            ("raftkv wal", ""),
            ("raftkv recover other", ""),
            ("raftkv bench", ""),
            ("raftkv help server", ""),
        ] {
            assert_eq!(added(list, line), words, "{line}");
        }
    }

    #[test]
    fn the_command_line_takes_precedence() {
        let list = "RAFTKV_ID=1 RAFTKV_PASSWORD_FILE=p RAFTKV_METRICS=a:1 RAFTKV_LOG=off";
        let line = "raftkv server --join a:2 --no-password --unset metrics --log info";
        assert_eq!(added(list, line), "");
    }

    #[test]
    fn values_are_read_as_environment_files_leave_them() {
        for (list, words) in [
            ("RAFTKV_JOIN= RAFTKV_TLS=\r RAFTKV_METRICS=\"\"", ""),
            ("RAFTKV_NO_TLS=0", "--unset=no-tls"),
            ("\u{feff}RAFTKV_ID=1\r RAFTKV_TLS='t'\r", "--id=1 --tls=t"),
            ("RAFTKV_NO_PASSWORD=1 RAFTKV_NO_TLS=Yes", "--no-tls --no-password"),
            ("RAFTKV_NO_PASSWORD=False", "--unset=no-password"),
        ] {
            assert_eq!(added(list, "raftkv server"), words, "{list}");
        }
        assert_eq!(unwrapped("4gb  # half of it".into()), "4gb");
        assert_eq!(unwrapped("'a #1'".into()), "a #1");
        let error = variables("RAFTKV_NO_PASSWORD=maybe").add_to(&program(), vec!["raftkv".into()]);
        assert!(error.unwrap_err().contains("RAFTKV_NO_PASSWORD"));
    }

    #[test]
    fn a_directory_with_a_carriage_return_in_its_name_is_still_found() {
        let parent = tempfile::tempdir().unwrap();
        let dir = parent.path().join("data\r");
        std::fs::create_dir(&dir).unwrap();
        assert_eq!(unwrapped(dir.clone().into()), dir);
    }

    #[test]
    fn only_what_looks_like_an_option_gets_a_warning() {
        let warnings = |list| variables(list).warnings(&program()).join("\n");
        let typo = "RAFTKV_MAXMEMORY is ignored. Did you mean RAFTKV_MAX_MEMORY?";
        assert_eq!(warnings("RAFTKV_MAXMEMORY=1gb"), typo);
        assert!(warnings("raftkv_listen=a:1").ends_with("RAFTKV_LISTEN?"));
        let secret = warnings("RAFTKV_PASSWORD=secret");
        assert!(secret.contains("RAFTKV_PASSWORD_FILE") && !secret.contains("secret"));

        let harmless = "RAFTKV_PORT=tcp://a:1 RAFTKV_PORT_7001_TCP_ADDR=a RAFTKV_0_SERVICE_HOST=a \
                        RAFTKV_VERSION=1 RAFTKV_ADDRESS=a:1 RAFTKV=x PATH=x";
        assert_eq!((warnings(harmless), added(harmless, "raftkv")), (String::new(), String::new()));
    }

    #[test]
    fn the_variables_of_the_build_script_get_no_warning() {
        let settings = include_str!("../../build.rs").split("rustc-env=").skip(1);
        let list: Vec<&str> = settings.filter_map(|rest| rest.split('"').next()).collect();
        assert!(!list.is_empty());
        assert_eq!(variables(&list.join(" ")).warnings(&program()), [""; 0]);
    }
}
