//! Runs scripts in Lua, and executes the commands that they call on their [`Workspace`].

use std::panic::{self, AssertUnwindSafe};

use bytes::Bytes;
use kv_lua::{self as lua, Invocation};

use crate::command::limits::{SCRIPT_BYTES_MAX, VALUE_BYTES_MAX};
use crate::machine::execute::rules::Cancelled;
use crate::redis::arguments::Failure;
use crate::redis::reply;
use crate::redis::resp::{Output, Oversized, Version};
use crate::redis::script::workspace::Workspace;
use crate::redis::script::{Mode, Script, computed};
use crate::redis::table::{Effect, Handler, Spec, find};

const _: () = assert!(lua::SCRIPT_BYTES_MAX == SCRIPT_BYTES_MAX);

/// See [`Evaluate`](crate::redis::script::Evaluate).
pub(crate) fn evaluate(
    script: &Script,
    workspace: &mut Workspace<'_, '_>,
) -> Result<Bytes, String> {
    let Script { mode, is_resp3, source, keys, args } = script;
    let invocation = Invocation {
        source,
        keys,
        args,
        seed: workspace.usage.seed,
        memory_max: workspace.usage.memory_max.try_into().unwrap_or(usize::MAX),
        is_resp3: *is_resp3,
        is_read_only: *mode == Mode::ReadOnly,
    };
    let run = || match mode {
        Mode::Compile => lua::compile(source).map(|()| Bytes::new()),
        _ => lua::run(&invocation, &mut Commands { workspace, wants_other_database: false }),
    };

    // A script only changes its workspace, and that is rolled back.
    panic::catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|_| Err("ERR the interpreter has failed; please report this bug".into()))
}

/// Returns whether a script is valid. The calling thread compiles it, unless it has already.
#[must_use]
pub fn compiles(source: &Bytes) -> bool {
    panic::catch_unwind(AssertUnwindSafe(|| lua::compile(source).is_ok())).unwrap_or(false)
}

struct Commands<'w, 'a, 'b> {
    workspace: &'w mut Workspace<'a, 'b>,
    /// The last `SELECT` was refused. With `redis.pcall`, the script goes on.
    wants_other_database: bool,
}

impl lua::Store for Commands<'_, '_, '_> {
    fn call(&mut self, args: &[Bytes], is_read_only: bool) -> Bytes {
        let mut output = Output::default();
        if let Err(why) = self.execute(args, is_read_only, &mut output) {
            output.writer(Version::V2).error(&why.0);
        }
        output.into_bytes()
    }

    fn must_stop(&mut self) -> Option<&'static str> {
        self.workspace.must_stop()
    }

    fn on_memory_shortage(&mut self) {
        self.workspace.ask_for_memory();
    }
}

impl Commands<'_, '_, '_> {
    fn execute(
        &mut self,
        args: &[Bytes],
        is_read_only: bool,
        output: &mut Output,
    ) -> Result<(), Failure> {
        let spec = look_up(args, is_read_only)?;
        if spec.name == "select" {
            self.wants_other_database = args[1] != "0";
        } else if self.wants_other_database && spec.uses_keys() {
            return Err(Failure::OTHER_DATABASE);
        }

        let run = match spec.run {
            Handler::Keys(run) => run,
            Handler::Computed(command) => {
                let mut reply = Output::default();
                computed::run(command, args, self.workspace, &mut reply.writer(Version::V2))?;
                self.workspace.must_stop().map_or(Ok(()), |why| Err(Failure::new(why)))?;
                *output = reply;
                return Ok(());
            }
            Handler::Client(_) => return self.answer_here(spec, args, output),
        };

        let mut ops = Vec::new();
        let shape = run(&mut ops, args)?;

        let mut budget = self.workspace.budget();
        let mut cancelled = Cancelled::default();
        let mut results = Vec::with_capacity(ops.len());
        for op in &ops {
            results.push(self.workspace.execute(op, &mut budget, &mut cancelled));
            self.workspace.must_stop().map_or(Ok(()), |why| Err(Failure::new(why)))?;
        }
        reply::write(&shape, results.into_iter(), &mut output.writer(Version::V2));
        Ok(())
    }

    /// Executes a command that needs no keys.
    fn answer_here(&self, spec: &Spec, args: &[Bytes], output: &mut Output) -> Result<(), Failure> {
        let mut w = output.writer(Version::V2);
        match (spec.name, &args[1..]) {
            ("ping", []) => w.status("PONG"),
            ("ping" | "echo", [message]) => w.value(message),
            ("ping", _) => return Err(Failure::arity("ping")),
            ("select", [index]) if index == "0" => w.status("OK"),
            ("select", _) => return Err(Failure::new("ERR DB index is out of range")),
            ("time", _) => {
                let micros = self.workspace.time_of_day;
                w.list(2);
                w.string((micros / 1_000_000).to_string().as_bytes());
                w.string((micros % 1_000_000).to_string().as_bytes());
            }
            _ => return Err(not_allowed()),
        }
        Ok(())
    }
}

/// Finds a command and checks its arguments. Where Redis has the same errors, so are the messages.
fn look_up(args: &[Bytes], is_read_only: bool) -> Result<&'static Spec, Failure> {
    let refuse = |why: &'static str| Failure::unsupported(args).unwrap_or(Failure::new(why));
    let spec =
        find(&args[0]).ok_or_else(|| refuse("ERR Unknown Redis command called from script"))?;
    spec.check(args)
        .map_err(|_| refuse("ERR Wrong number of args calling Redis command from script"))?;

    if let Some(len) = args.iter().map(Bytes::len).find(|len| *len > VALUE_BYTES_MAX) {
        return Err(Failure::new(format!("ERR {}", Oversized::Argument(len))));
    }
    if is_read_only && spec.effect == Effect::Write {
        return Err(Failure::new("ERR Write commands are not allowed from read-only scripts."));
    }
    if spec.is_for_scripts() { Ok(spec) } else { Err(not_allowed()) }
}

fn not_allowed() -> Failure {
    Failure::new("ERR This Redis command is not allowed from script")
}
