//! Commands about the connection, or about the server itself.
//!
//! `CLIENT INFO` and `CLIENT LIST` show the sizes of buffers from before the current command.

use std::time::{SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kv_db::command::pattern;
use kv_db::redis::arguments::database;
use kv_db::redis::resp::{Version, Writer};

use crate::limits;
use crate::server::backup::Extent;
use crate::server::commands::{Context, Failure, integer, is};
use crate::server::state::{ClientState, ServerState};

pub(super) fn ping(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match args {
        [_] => ctx.answer(|w| w.raw(b"+PONG\r\n")),
        [_, message] => ctx.answer(|w| w.value(message)),
        _ => return Err(Failure::arity("ping")),
    }
    Ok(())
}

pub(super) fn echo(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    ctx.answer(|w| w.value(&args[1]));
    Ok(())
}

/// `SELECT index`, where only 0 is valid.
/// Also `READONLY` and `READWRITE`. There is one database to choose from, and one mode.
pub(super) fn select(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    if let Some(selected) = args.get(1).map(|it| database(it)) {
        ctx.session.names.wants_other_database = selected.is_err();
        selected?;
    }
    ctx.ok();
    Ok(())
}

pub(super) fn quit(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    ctx.session.closing = true;
    ctx.ok();
    Ok(())
}

/// `BACKUP [JOIN]` hands the connection to another thread, which closes it at the end.
pub(super) fn backup(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let extent = match &args[1..] {
        [] => Extent::All,
        [word] if word.eq_ignore_ascii_case(b"join") => Extent::FirstRegion,
        _ => return Err(Failure::arity("backup")),
    };
    if ctx.world.backups.is_full() {
        return Err(Failure::new("BUSY this store is sending other backups; nothing was done"));
    }
    ctx.session.closing = true;
    ctx.session.wants_backup = Some(extent);
    Ok(())
}

pub(super) fn reset(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    ctx.session.reset();
    ctx.session.is_authenticated = ctx.world.options.password.is_none();
    ctx.answer(|w| w.status("RESET"));
    Ok(())
}

/// `AUTH [user] password`, where the only user is `default`.
pub(super) fn auth(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        [_] if ctx.world.options.password.is_none() => {
            return Err(Failure::new(
                "ERR AUTH <password> called without any password configured for the default user. Are \
                 you sure your configuration is correct?",
            ));
        }
        [password] => authenticate(ctx, b"default", password)?,
        [user, password] => authenticate(ctx, user, password)?,
        _ => return Err(Failure::SYNTAX),
    }
    ctx.ok();
    Ok(())
}

/// Checks the given password. Note that clients depend on the exact error message to recognize
/// a failed login.
fn authenticate(ctx: &mut Context<'_>, user: &[u8], password: &[u8]) -> Result<(), Failure> {
    let expected = ctx.world.options.password.as_ref();
    if user != b"default" || expected.is_some_and(|expected| !expected.is(password)) {
        return Err(Failure::new("WRONGPASS invalid username-password pair or user is disabled."));
    }
    ctx.session.is_authenticated = true;
    Ok(())
}

/// `HELLO [version [AUTH user password] [SETNAME name]]`. We check all arguments
/// before doing anything.
pub(super) fn hello(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let version = match args.get(1).map(|arg| integer(arg)) {
        None => ctx.session.version,
        Some(Ok(2)) => Version::V2,
        Some(Ok(3)) => Version::V3,
        Some(Ok(_)) => return Err(Failure::new("NOPROTO unsupported protocol version")),
        Some(Err(_)) => {
            return Err(Failure::new("ERR Protocol version is not an integer or out of range"));
        }
    };
    let (mut name, mut login) = (None, None);
    let mut rest = args.get(2..).unwrap_or_default();
    while let Some((option, values)) = rest.split_first() {
        match values {
            [user, password, after @ ..] if is(option, "AUTH") => {
                login = Some((user, password));
                rest = after;
            }
            [value, after @ ..] if is(option, "SETNAME") => {
                name = Some(printable(value, "Client names")?);
                rest = after;
            }
            _ => {
                let option = String::from_utf8_lossy(&option[..option.len().min(128)]);
                return Err(Failure::new(format!("ERR Syntax error in HELLO option '{option}'")));
            }
        }
    }
    if let Some((user, password)) = login {
        authenticate(ctx, user, password)?;
    }
    if !ctx.session.is_authenticated {
        return Err(Failure::new(
            "NOAUTH HELLO must be called with the client already authenticated, otherwise the HELLO \
             <proto> AUTH <user> <pass> option can be used to authenticate the client and select the \
             RESP protocol version at the same time",
        ));
    }
    ctx.session.version = version;
    if let Some(name) = name {
        ctx.session.names.client = name;
    }
    let id = ctx.session.id;
    ctx.answer(|w| greeting(w, id));
    Ok(())
}

fn greeting(w: &mut Writer<'_>, id: u64) {
    let version = w.version().number();
    w.map(7);
    w.string(b"server");
    w.string(b"raftkv");
    w.string(b"version");
    w.string(env!("CARGO_PKG_VERSION").as_bytes());
    w.string(b"proto");
    w.integer(version);
    w.string(b"id");
    w.integer(id.cast_signed());
    w.string(b"mode");
    w.string(b"standalone");
    w.string(b"role");
    w.string(b"master");
    w.string(b"modules");
    w.list(0);
}

/// Rejects names that would garble the output of `CLIENT LIST`.
fn printable(value: &Bytes, what: &str) -> Result<Bytes, Failure> {
    if value.len() > limits::NAME_BYTES_MAX {
        let max = limits::NAME_BYTES_MAX;
        return Err(Failure::new(format!("ERR {what} cannot have more than {max} bytes")));
    }
    if value.iter().all(u8::is_ascii_graphic) {
        // A copy, or it would keep the entire input buffer in memory.
        return Ok(Bytes::copy_from_slice(value));
    }
    Err(Failure::new(format!("ERR {what} cannot contain spaces, newlines or special characters.")))
}

const CLIENT_HELP: &[&str] = &[
    "CLIENT <subcommand> [<arg> ...]. Subcommands are:",
    "GETNAME -- returns the name of this connection",
    "ID -- returns the id of this connection",
    "INFO -- describes this connection",
    "LIST -- lists all connections to this store",
    "NO-EVICT (ON|OFF) -- accepted, but has no effect",
    "NO-TOUCH (ON|OFF) -- accepted, but has no effect",
    "SETINFO (LIB-NAME|LIB-VER) <value> -- sets the name or version of the client library",
    "SETNAME <name> -- sets the name of this connection",
];

pub(super) fn client(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        [sub, value] if is(sub, "SETNAME") => {
            ctx.session.names.client = printable(value, "Client names")?;
            ctx.ok();
        }
        [sub] if is(sub, "GETNAME") => {
            let name = ctx.session.names.client.clone();
            ctx.answer(|w| if name.is_empty() { w.null() } else { w.string(&name) });
        }
        [sub] if is(sub, "ID") => {
            let id = ctx.session.id.cast_signed();
            ctx.answer(|w| w.integer(id));
        }
        [sub] if is(sub, "INFO") => {
            let line = ctx.session.describe(ctx.world.now) + "\n";
            ctx.answer(|w| w.text(&line));
        }
        [sub, filter @ ..] if is(sub, "LIST") => list(ctx, filter)?,
        [sub, name, value] if is(sub, "SETINFO") => {
            set_info(ctx.session, name, value)?;
            ctx.ok();
        }
        [sub, value] if is(sub, "NO-EVICT") || is(sub, "NO-TOUCH") => {
            if !is(value, "ON") && !is(value, "OFF") {
                return Err(Failure::SYNTAX);
            }
            ctx.ok();
        }
        [sub] if is(sub, "HELP") => ctx.answer(|w| help(w, CLIENT_HELP)),
        _ => return Err(Failure::SYNTAX),
    }
    Ok(())
}

pub(super) fn help(w: &mut Writer<'_>, lines: &[&str]) {
    w.list(lines.len());
    for line in lines {
        w.status(line);
    }
}

fn set_info(session: &mut ClientState, name: &[u8], value: &Bytes) -> Result<(), Failure> {
    let target = match name {
        n if is(n, "LIB-NAME") => &mut session.names.library,
        n if is(n, "LIB-VER") => &mut session.names.library_version,
        _ => return Err(Failure::new("ERR Unrecognized option for CLIENT SETINFO")),
    };
    *target = printable(value, "Library names and versions")?;
    Ok(())
}

/// `CLIENT LIST [TYPE type | ID id ...]` (all clients are `normal`).
fn list(ctx: &mut Context<'_>, filter: &[Bytes]) -> Result<(), Failure> {
    let ids = match filter {
        [] => None,
        [option, kind] if is(option, "TYPE") => match kind {
            kind if is(kind, "normal") => None,
            kind if ["master", "replica", "slave", "pubsub"].iter().any(|k| is(kind, k)) => {
                Some(Vec::new())
            }
            kind => {
                let kind = String::from_utf8_lossy(&kind[..kind.len().min(128)]);
                return Err(Failure::new(format!("ERR Unknown client type '{kind}'")));
            }
        },
        [option, ids @ ..] if is(option, "ID") && !ids.is_empty() => {
            let id = |id: &Bytes| integer(id).map_err(|_| Failure::new("ERR Invalid client ID"));
            Some(ids.iter().map(id).collect::<Result<Vec<i64>, _>>()?)
        }
        _ => return Err(Failure::SYNTAX),
    };
    let now = ctx.world.now;
    let others = ctx.world.connections.iter().flatten().map(|c| &c.session);
    let others = others.filter(|session| !session.is_denied);
    let mut sessions: Vec<&ClientState> = others.chain([&*ctx.session]).collect();
    sessions.retain(|s| ids.as_ref().is_none_or(|ids| ids.contains(&s.id.cast_signed())));
    sessions.sort_unstable_by_key(|s| s.id);
    let text: String = sessions.iter().map(|s| s.describe(now) + "\n").collect();
    ctx.answer(|w| w.text(&text));
    Ok(())
}

/// `CONFIG GET pattern ...`. There's no way to change parameters using `CONFIG SET`.
pub(super) fn config(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    match &args[1..] {
        [sub, patterns @ ..] if is(sub, "GET") && !patterns.is_empty() => {
            let mut steps = pattern::STEPS_MAX;
            let mut matching = |name: &str| {
                let mut fits = |p: &[u8]| pattern::matches(p, name.as_bytes(), &mut steps);
                patterns.iter().any(|p| fits(&p.to_ascii_lowercase()) == Some(true))
            };
            let mut found = parameters(ctx.world);
            found.retain(|(name, _)| matching(name));
            ctx.answer(|w| {
                w.map(found.len());
                for (name, value) in &found {
                    w.string(name.as_bytes());
                    w.string(value.as_bytes());
                }
            });
            Ok(())
        }
        [sub] if is(sub, "HELP") => {
            ctx.answer(|w| {
                help(
                    w,
                    &["CONFIG GET <pattern> [<pattern> ...] -- returns all matching parameters"],
                );
            });
            Ok(())
        }
        [sub, pairs @ ..]
            if is(sub, "SET") && pairs.iter().any(|it| is(it, "MAXMEMORY-POLICY")) =>
        {
            Err(Failure::new(
                "ERR CONFIG SET failed - maxmemory-policy is always noeviction, since eviction is not \
                 supported; let keys expire, or raise --max-memory",
            ))
        }
        [sub, ..] if is(sub, "SET") || is(sub, "REWRITE") => Err(Failure::new(format!(
            "ERR CONFIG {} failed - parameters are set on the command line; changing them is not supported",
            String::from_utf8_lossy(sub).to_ascii_uppercase()
        ))),
        _ => Err(Failure::SYNTAX),
    }
}

/// Returns the memory limit, or 0 if there is none, as in Redis.
pub(super) fn memory_max(world: &ServerState) -> u64 {
    Some(world.options.memory_max).filter(|max| *max < u64::MAX).unwrap_or(0)
}

/// Returns the parameters that clients usually ask for. `save` and `appendonly` are for
/// `redis-benchmark`: there are no scheduled snapshots, and every write is synced before
/// it is acknowledged.
fn parameters(world: &ServerState) -> Vec<(&'static str, String)> {
    let idle = world.options.idle_timeout.map_or(0, |t| t.as_secs());
    vec![
        ("appendfsync", "always".into()),
        ("appendonly", "yes".into()),
        ("bind", world.address.ip().to_string()),
        ("databases", "1".into()),
        ("maxclients", world.options.clients_max.to_string()),
        ("maxmemory", memory_max(world).to_string()),
        ("maxmemory-policy", "noeviction".into()),
        ("port", world.address.port().to_string()),
        ("proto-max-bulk-len", limits::VALUE_BYTES_MAX.to_string()),
        ("save", String::new()),
        ("timeout", idle.to_string()),
    ]
}

/// `TIME`, in seconds and microseconds. This is only for clients; the store itself uses
/// a different clock.
pub(super) fn time(ctx: &mut Context<'_>, _: &[Bytes]) -> Result<(), Failure> {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    ctx.answer(|w| {
        w.list(2);
        w.string(now.as_secs().to_string().as_bytes());
        w.string(now.subsec_micros().to_string().as_bytes());
    });
    Ok(())
}
