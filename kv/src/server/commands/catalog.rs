//! `COMMAND`, which describes the commands. Its flags say what holds here, even where Redis differs.

use bytes::Bytes;
use kv_db::redis::resp::Writer;
use kv_db::redis::table::{COMMANDS, Effect, InTransaction, Spec, find};

use crate::server::commands::admin::help;
use crate::server::commands::{Context, Failure, is};

const HELP: &str = "COMMAND [COUNT | LIST | INFO [<name> ...] | DOCS [<name> ...] | GETKEYS <command> [<arg> ...]]";

/// The writes that work while memory is full, whatever their arguments are.
const NEVER_ADDING: &str = "del delex delifeq expire expireat flushall flushdb getdel getex persist \
    pexpire pexpireat unlink";

/// The commands that Redis calls fast, and ours of the same kind.
const FAST: &str = "append auth dbsize decr decrby delex delifeq discard echo exists expire expireat \
    expiretime get getdel getex getset hello incr incrby incrbyfloat mget multi persist pexpire \
    pexpireat pexpiretime ping pttl quit readonly readwrite renamenx reset role select session setnx \
    strlen time touch ttl type unlink unwatch watch";

pub(super) fn command(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        [] => ctx.answer(|w| write_infos(w, &named(&[]))),
        [sub] if is(sub, "COUNT") => ctx.answer(|w| w.integer(COMMANDS.len() as i64)),
        [sub] if is(sub, "LIST") => ctx.answer(write_names),
        [sub, option, ..] if is(sub, "LIST") && is(option, "FILTERBY") => {
            return Err(Failure::new(
                "ERR FILTERBY is not supported: filter the list in the client",
            ));
        }
        [sub, names @ ..] if is(sub, "INFO") => ctx.answer(|w| write_infos(w, &named(names))),
        [sub, names @ ..] if is(sub, "DOCS") => ctx.answer(|w| write_docs(w, &named(names))),
        [sub, command @ ..] if is(sub, "GETKEYS") => {
            let keys = keys_of(command).map_err(Failure::new)?;
            ctx.answer(|w| {
                w.list(keys.len());
                keys.iter().for_each(|key| w.string(key));
            });
        }
        [sub] if is(sub, "HELP") => ctx.answer(|w| help(w, &[HELP])),
        _ => return Err(Failure::SYNTAX),
    }
    Ok(())
}

/// Fails with the same messages as Redis, because clients look for them.
fn keys_of(command: &[Bytes]) -> Result<Vec<&Bytes>, &'static str> {
    let spec = find(&command[0]).ok_or("ERR Invalid command specified")?;
    if spec.keys.0 == 0 && spec.effect != Effect::Script {
        return Err("ERR The command has no key arguments");
    }
    spec.check(command).map_err(|_| "ERR Invalid number of arguments specified for command")?;
    Ok(spec.keys_in(command).unwrap_or_default())
}

/// A command, or one of its subcommands, as in `client|info`.
struct Entry {
    spec: &'static Spec,
    name: String,
    arity: i64,
}

impl Entry {
    fn of(spec: &'static Spec) -> Entry {
        Entry { spec, name: spec.name.to_owned(), arity: spec.arity }
    }

    fn find(name: &Bytes) -> Option<Entry> {
        let command = Entry::of(find(name.split(|byte| *byte == b'|').next()?)?);
        command.subcommands().into_iter().chain([command]).find(|entry| is(name, &entry.name))
    }

    fn subcommands(&self) -> Vec<Entry> {
        let spec = self.spec;
        let entry = |&(name, arity)| Entry { spec, name: format!("{}|{name}", spec.name), arity };
        spec.subcommands.iter().filter(|_| self.name == spec.name).map(entry).collect()
    }
}

/// Finds entries by their names, or returns all commands if there are none.
fn named(names: &[Bytes]) -> Vec<Option<Entry>> {
    match names {
        [] => COMMANDS.iter().map(Entry::of).map(Some).collect(),
        _ => names.iter().map(Entry::find).collect(),
    }
}

fn write_names(w: &mut Writer<'_>) {
    let commands = || COMMANDS.iter().map(Entry::of);
    let entries: Vec<_> = commands().chain(commands().flat_map(|it| it.subcommands())).collect();
    w.list(entries.len());
    entries.iter().for_each(|entry| w.string(entry.name.as_bytes()));
}

fn write_infos(w: &mut Writer<'_>, entries: &[Option<Entry>]) {
    w.list(entries.len());
    for entry in entries {
        match entry {
            Some(entry) => write_info(w, entry),
            None => w.null(),
        }
    }
}

/// Writes ten fields about a command: its name, arity, flags, first key, last key and step, three
/// that are unused (categories of ACLs, tips and key specifications), and its subcommands.
fn write_info(w: &mut Writer<'_>, entry: &Entry) {
    w.list(10);
    w.string(entry.name.as_bytes());
    w.integer(entry.arity);

    let flags = flags(entry.spec);
    w.set(flags.len());
    flags.iter().for_each(|flag| w.status(flag));

    let (first, last, step) = entry.spec.keys;
    [first, last, step].into_iter().for_each(|number| w.integer(number));
    (0..3).for_each(|_| w.set(0));

    let subcommands = entry.subcommands();
    w.list(subcommands.len());
    subcommands.iter().for_each(|entry| write_info(w, entry));
}

fn flags(spec: &Spec) -> Vec<&'static str> {
    let is_among = |names: &str| names.split(' ').any(|name| name == spec.name);
    let writes = spec.effect == Effect::Write || is_among("call once");
    let reads = matches!(spec.effect, Effect::Read | Effect::Scan);
    let needs_no_leader = spec.effect == Effect::Local || spec.is_public();

    let flags = [
        ("write", writes || spec.name == "session"),
        ("readonly", reads || is_among("eval_ro evalsha_ro")),
        ("denyoom", writes && !is_among(NEVER_ADDING)),
        ("admin", is_among("backup ctl")),
        ("noscript", !spec.is_for_scripts()),
        ("loading", needs_no_leader),
        ("stale", needs_no_leader),
        ("fast", is_among(FAST)),
        ("no_auth", spec.is_public()),
        ("no_mandatory_keys", spec.effect == Effect::Script),
        ("no_multi", spec.in_transaction == InTransaction::Refused),
        ("movablekeys", spec.effect == Effect::Script),
    ];
    flags.into_iter().filter_map(|(flag, holds)| holds.then_some(flag)).collect()
}

fn write_docs(w: &mut Writer<'_>, entries: &[Option<Entry>]) {
    w.map(entries.iter().flatten().count());
    for Entry { spec, name, .. } in entries.iter().flatten() {
        w.string(name.as_bytes());
        w.map(3);
        w.string(b"summary");
        w.string(spec.summary.as_bytes());
        w.string(b"since");
        w.string(b"1.0.0");
        w.string(b"group");
        w.string(spec.group.as_bytes());
    }
}
