//! The Lua state of a thread, with its cache of compiled scripts.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use mlua::chunk::ChunkMode;
use mlua::{Error, Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};

use super::context::{Context, MEMORY_BYTES_MAX, MEMORY_SHORTAGE, Meter, VALUE_STEPS};
use super::errors::{self, SCRIPT_NAME};
use super::sandbox::Sandbox;
use super::source::Source;
use super::{Invocation, Store, redis, reply};

/// An interpreter that exceeds either bound is replaced. This also empties its cache.
const SCRIPTS_MAX: usize = 1024;
const IDLE_BYTES_MAX: usize = 4 << 20;

thread_local! {
    static IDLE: Cell<Option<Interpreter>> = const { Cell::new(None) };
}

pub(super) struct Interpreter {
    context: Rc<Context>,
    sandbox: Sandbox,
    /// Maps code to its function. A Rust map would use up mlua's 8000 references.
    scripts: Table,
    script_count: usize,
    /// Lua's own `xpcall`, and a handler for it that sets `error_line`.
    xpcall: Function,
    on_error: Function,
    error_line: Rc<Cell<Option<usize>>>,
    /// Guards against CVE-2025-49844: Lua's parser doesn't protect the chunk's name from the
    /// collector, and may use it after it was freed. This reference keeps it alive.
    _script_name: LuaString,
    lua: Lua,
}

impl Interpreter {
    /// Lends out the thread's interpreter. Afterwards, that holds less than `memory_max` bytes.
    pub(super) fn with<T>(
        memory_max: usize,
        work: impl FnOnce(&mut Self) -> Result<T, String>,
    ) -> Result<T, String> {
        let mut interpreter = match IDLE.take() {
            Some(interpreter) => interpreter,
            None => Self::new().map_err(|error| internal(&error))?,
        };
        let result = work(&mut interpreter);

        if interpreter.is_reusable(memory_max) {
            IDLE.set(Some(interpreter));
        } else {
            // Replacing it later would count against the time of the next script.
            drop(interpreter);
            IDLE.set(Self::new().ok());
        }
        result
    }

    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::STRING | StdLib::TABLE | StdLib::MATH, LuaOptions::new())?;
        let context = Rc::new(Context::new());
        lua.set_app_data(Rc::clone(&context));

        let error_line = Rc::new(Cell::new(None));
        let line = Rc::clone(&error_line);
        let on_error = lua.create_function(move |lua, error: Value| {
            line.set(errors::script_line(lua));
            Ok(error)
        })?;

        Ok(Self {
            context,
            xpcall: lua.globals().get("xpcall")?,
            on_error,
            error_line,
            sandbox: Sandbox::new(&lua)?,
            scripts: lua.create_table()?,
            script_count: 0,
            _script_name: lua.create_string(SCRIPT_NAME)?,
            lua,
        })
    }

    fn is_reusable(&self, memory_max: usize) -> bool {
        self.context.stop_reason().is_none()
            && self.script_count < SCRIPTS_MAX
            && self.lua.used_memory() < IDLE_BYTES_MAX.min(memory_max)
    }

    /// Returns the script's function, from the cache if possible.
    pub(super) fn compile(&mut self, source: &Source<'_>) -> Result<Function, String> {
        // The limit of the last run may be too low. The size of the source bounds what this takes.
        self.lua.set_memory_limit(MEMORY_BYTES_MAX).map_err(|error| internal(&error))?;

        let code = self.lua.create_string(source.code).map_err(|error| internal(&error))?;
        if let Ok(Some(function)) = self.scripts.raw_get(&code) {
            return Ok(function);
        }
        source.check()?;

        let chunk = self.lua.load(source.code).set_name(SCRIPT_NAME).set_mode(ChunkMode::Text);
        let compiled = chunk.set_environment(self.sandbox.environment.clone()).into_function();
        let function = compiled.map_err(|error| match error {
            Error::SyntaxError { message, .. } => {
                let message = errors::printable(message.as_bytes());
                format!("ERR Error compiling script (new function): {message}")
            }
            other => internal(&other),
        })?;

        self.scripts.raw_set(code, &function).map_err(|error| internal(&error))?;
        self.script_count += 1;
        Ok(function)
    }

    pub(super) fn run(
        &mut self,
        source: &Source<'_>,
        invocation: &Invocation<'_>,
        store: &mut dyn Store,
    ) -> Result<Bytes, String> {
        let function = self.compile(source)?;
        let is_read_only = invocation.is_read_only || source.is_read_only;

        let context = &*self.context;
        let result = self.lua.scope(|scope| {
            let serve = scope.create_function_mut(|_, ()| {
                context.serve(store, is_read_only);
                Ok(())
            })?;
            context.start(&self.lua, serve, invocation)?;
            self.execute(function, invocation)
        });

        if let Err(Error::MemoryError(_)) = result {
            context.stop_for_memory();
        }
        if context.stop_reason() == Some(MEMORY_SHORTAGE) {
            store.on_memory_shortage();
        }
        match context.stop_reason() {
            Some(reason) => Err(reason.into()),
            None => result.map_err(|error| internal(&error))?,
        }
    }

    /// Calls the script. The inner result is its reply, or the error that it raised.
    fn execute(
        &self,
        function: Function,
        invocation: &Invocation<'_>,
    ) -> mlua::Result<Result<Bytes, String>> {
        self.sandbox.globals.raw_set("KEYS", self.list(invocation.keys)?)?;
        self.sandbox.globals.raw_set("ARGV", self.list(invocation.args)?)?;
        self.error_line.set(None);

        let (has_returned, value) = self.xpcall.call((function, &self.on_error))?;
        if has_returned {
            return reply::encode(&self.lua, &value, invocation.is_resp3).map(Ok);
        }

        let sha = redis::sha1_hex(invocation.source);
        errors::describe(&self.lua, value, self.error_line.get(), &sha).map(Err)
    }

    fn list(&self, strings: &[Bytes]) -> mlua::Result<Table> {
        let mut meter = Meter::new(&self.lua);
        let table = self.lua.create_table_with_capacity(strings.len(), 0)?;
        for (index, string) in strings.iter().enumerate() {
            meter.spend(VALUE_STEPS + string.len())?;
            table.raw_seti(index + 1, self.lua.create_string(string)?)?;
        }
        Ok(table)
    }
}

fn internal(error: &Error) -> String {
    format!("ERR the Lua interpreter failed: {}", errors::printable(error.to_string().as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A use after free needn't show, so this checks that the name exists before the parser runs.
    #[test]
    fn cve_2025_49844_the_name_of_a_chunk_is_never_collected() {
        let mut interpreter = Interpreter::new().unwrap();
        let lua = interpreter.lua.clone();
        (0..2).for_each(|_| lua.gc_collect().unwrap());
        lua.gc_stop();

        // The first call may grow Lua's stack.
        lua.create_string("another").unwrap();
        let before = lua.used_memory();
        lua.create_string(SCRIPT_NAME).unwrap();
        assert_eq!(lua.used_memory(), before);

        let function = interpreter.compile(&Source::parse(b"return").unwrap()).unwrap();
        assert_eq!(function.info().source.as_deref(), Some(SCRIPT_NAME));
    }
}
