//! `EVAL` and its variants, `SCRIPT`, and the commands that run like scripts.

use bytes::Bytes;
use kv_db::redis::resp::Version;
use kv_db::redis::script::{Mode, Script};
use kv_db::redis::table::Spec;

use crate::limits::SCRIPT_BYTES_MAX;
use crate::server::commands::{Context, Failure, admin, integer, is, key};
use crate::server::script_cache::{ScriptCache, Sha};

const HELP: &[&str] = &[
    "SCRIPT <subcommand> [<arg> ...]. Each store has its own cache of scripts. Subcommands are:",
    "EXISTS <sha1> [<sha1> ...] -- returns whether each script is in the cache",
    "FLUSH [ASYNC|SYNC] -- empties the cache",
    "KILL -- has no effect, since a script is stopped after a second",
    "LOAD <script> -- adds a script to the cache, and returns its SHA-1",
];

pub(super) fn eval(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    run(ctx, args, Mode::Run, add)
}

pub(super) fn eval_ro(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    run(ctx, args, Mode::ReadOnly, add)
}

pub(super) fn evalsha(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    run(ctx, args, Mode::Run, find)
}

pub(super) fn evalsha_ro(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    run(ctx, args, Mode::ReadOnly, find)
}

pub(super) fn compute(ctx: &mut Context<'_>, spec: &Spec, args: &[Bytes]) -> Result<(), Failure> {
    let keys = spec.keys_in(args).into_iter().flatten().map(key).collect::<Result<_, _>>()?;
    ctx.batch.compute(Script::command(keys, args.to_vec()));
    Ok(())
}

/// Turns the first argument of a command into a script's name and source.
type Lookup = fn(&mut ScriptCache, &[u8]) -> Result<(Sha, Bytes), Failure>;

fn add(cache: &mut ScriptCache, source: &[u8]) -> Result<(Sha, Bytes), Failure> {
    match source.len() {
        ..=SCRIPT_BYTES_MAX => Ok(cache.add(source)),
        len => Err(Failure::new(format!(
            "ERR script has {len} bytes, the limit is {SCRIPT_BYTES_MAX}"
        ))),
    }
}

fn find(cache: &mut ScriptCache, name: &[u8]) -> Result<(Sha, Bytes), Failure> {
    let found = ScriptCache::parse(name).and_then(|sha| Some((sha, cache.get(&sha)?)));
    found.ok_or_else(|| Failure::new("NOSCRIPT No matching script. Please use EVAL."))
}

/// `EVAL script numkeys [key ...] [arg ...]` and the like.
fn run(ctx: &mut Context<'_>, args: &[Bytes], mode: Mode, lookup: Lookup) -> Result<(), Failure> {
    let count = usize::try_from(integer(&args[2])?)
        .map_err(|_| Failure::new("ERR Number of keys can't be negative"))?;
    let (keys, rest) = args[3..]
        .split_at_checked(count)
        .ok_or_else(|| Failure::new("ERR Number of keys can't be greater than number of args"))?;
    let keys = keys.iter().map(key).collect::<Result<_, _>>()?;

    let (sha, source) = lookup(&mut ctx.world.scripts, &args[1])?;
    let is_resp3 = ctx.session.version == Version::V3;
    ctx.batch.script(sha, Script { mode, is_resp3, source, keys, args: rest.to_vec() });
    Ok(())
}

pub(super) fn script(ctx: &mut Context<'_>, args: &[Bytes]) -> Result<(), Failure> {
    let cache = &mut ctx.world.scripts;
    match (&args[1], &args[2..]) {
        (name, [source]) if is(name, "LOAD") => {
            let (sha, source) = add(cache, source)?;
            if cache.is_confirmed(&sha) {
                ctx.answer(|w| w.string(&sha));
            } else {
                let (keys, args) = (Vec::new(), Vec::new());
                let script = Script { mode: Mode::Compile, is_resp3: false, source, keys, args };
                ctx.batch.script(sha, script);
            }
        }
        (name, names) if is(name, "EXISTS") => {
            let found: Vec<bool> = names.iter().map(|name| find(cache, name).is_ok()).collect();
            ctx.answer(|w| {
                w.list(found.len());
                found.iter().for_each(|is_known| w.integer((*is_known).into()));
            });
        }
        (name, options) if is(name, "FLUSH") => {
            if options.len() > 1 || options.iter().any(|it| !is(it, "ASYNC") && !is(it, "SYNC")) {
                return Err(Failure::new("ERR SCRIPT FLUSH only support SYNC|ASYNC option"));
            }
            *cache = ScriptCache::default();
            ctx.ok();
        }
        (name, _) if is(name, "KILL") => {
            return Err(Failure::new("NOTBUSY scripts can't be killed, but are stopped after 1 s"));
        }
        _ => ctx.answer(|w| admin::help(w, HELP)),
    }
    Ok(())
}
