//! The state of the current run, and its limits on time and memory.
//!
//! A limit *stops* the run: it records the reason and raises an error. From then on every
//! [`Context::check`] fails too, and `pcall` checks after each error that it catches.

use std::cell::{Cell, OnceCell, RefCell};
use std::rc::Rc;

use bytes::Bytes;
use mlua::{Error, Function, HookTriggers, Lua, Result, VmState};

use super::{Invocation, Store};

/// What a run may allocate in Lua. Also bounds each string and command that Rust builds for it.
pub(super) const MEMORY_BYTES_MAX: usize = 64 << 20;

/// The reason for a stop at a lower limit than that.
pub(super) const MEMORY_SHORTAGE: &str =
    "OOM the script needs more memory than the store can spare; raise --max-memory or delete keys";

/// The interval of the hook while Lua holds less than `SMALL_HEAP_BYTES`.
const HOOK_INSTRUCTIONS: u32 = 100;
const SMALL_HEAP_BYTES: usize = 2 << 20;

/// The interval at which a [`Meter`] checks. A step takes a few nanoseconds.
const CHECK_STEPS: usize = 4096;

/// The cost of moving one value between Lua and Rust.
pub(super) const VALUE_STEPS: usize = 32;

pub(super) struct Context {
    pub(super) random: RefCell<fastrand::Rng>,
    /// Set by `redis.setresp(3)`.
    pub(super) is_resp3: Cell<bool>,
    /// Calls [`Context::serve`]. Only a scoped function of mlua can borrow the store, so the hook
    /// and the library functions reach it through this one.
    store: RefCell<Option<Function>>,
    /// The input and the output of [`Context::serve`].
    command: Cell<Vec<Bytes>>,
    reply: Cell<Bytes>,
    hook_instructions: Cell<u32>,
    memory_max: Cell<usize>,
    /// Never cleared: an interpreter that was stopped is not used again.
    stop_reason: OnceCell<String>,
}

impl Context {
    pub(super) fn new() -> Self {
        Self {
            random: RefCell::new(fastrand::Rng::with_seed(0)),
            is_resp3: Cell::new(false),
            store: RefCell::new(None),
            command: Cell::default(),
            reply: Cell::default(),
            hook_instructions: Cell::new(0),
            memory_max: Cell::new(MEMORY_BYTES_MAX),
            stop_reason: OnceCell::new(),
        }
    }

    pub(super) fn of(lua: &Lua) -> Rc<Self> {
        Rc::clone(&lua.app_data_ref().expect("every interpreter has a context"))
    }

    /// Resets the state for a new run. `store` must call [`Context::serve`].
    pub(super) fn start(
        &self,
        lua: &Lua,
        store: Function,
        invocation: &Invocation<'_>,
    ) -> Result<()> {
        self.random.borrow_mut().seed(invocation.seed);
        self.is_resp3.set(false);
        self.store.replace(Some(store));

        self.memory_max.set(invocation.memory_max.min(MEMORY_BYTES_MAX));
        lua.set_memory_limit(lua.used_memory() + self.memory_max.get())?;
        self.set_hook(lua, HOOK_INSTRUCTIONS)
    }

    /// Executes a command, and returns its reply in RESP2.
    pub(super) fn call(&self, lua: &Lua, command: Vec<Bytes>) -> Result<Bytes> {
        self.command.set(command);
        self.check(lua)?;
        Ok(self.reply.take())
    }

    /// Fails if the run must stop.
    pub(super) fn check(&self, lua: &Lua) -> Result<()> {
        if self.stop_reason().is_none()
            && let Some(store) = &*self.store.borrow()
            && let Err(error) = store.call::<()>(())
        {
            // Otherwise, a script could escape all checks by running with a full stack.
            return Err(match error {
                Error::MemoryError(_) => self.stop_for_memory(),
                _ => self.stop("ERR stack overflow: the script nests its calls too deeply".into()),
            });
        }
        if let Some(reason) = self.stop_reason() {
            return Err(Error::runtime(reason));
        }

        // One instruction can copy or compare a whole string, so large heaps need more checks.
        let instructions = HOOK_INSTRUCTIONS / (1 + (lua.used_memory() / SMALL_HEAP_BYTES) as u32);
        if instructions != self.hook_instructions.get() {
            self.set_hook(lua, instructions)?;
        }
        Ok(())
    }

    /// Executes the pending command, if there is one, and asks the store whether to stop.
    pub(super) fn serve(&self, store: &mut dyn Store, is_read_only: bool) {
        let command = self.command.take();
        if !command.is_empty() {
            self.reply.set(store.call(&command, is_read_only));
        }
        if let Some(reason) = store.must_stop() {
            self.stop_reason.get_or_init(|| reason.into());
        }
    }

    pub(super) fn stop_reason(&self) -> Option<&str> {
        self.stop_reason.get().map(String::as_str)
    }

    /// Stops the run, and returns the error to raise. The first reason wins.
    pub(super) fn stop(&self, reason: String) -> Error {
        Error::runtime(self.stop_reason.get_or_init(|| reason))
    }

    pub(super) fn stop_for_memory(&self) -> Error {
        if self.memory_max.get() < MEMORY_BYTES_MAX {
            return self.stop(MEMORY_SHORTAGE.into());
        }
        self.stop(format!(
            "ERR the script needs more than {} MiB of memory",
            MEMORY_BYTES_MAX >> 20
        ))
    }

    fn set_hook(&self, lua: &Lua, instructions: u32) -> Result<()> {
        self.hook_instructions.set(instructions);
        let triggers = HookTriggers::new().every_nth_instruction(instructions.max(1));
        lua.set_global_hook(triggers, |lua, _| Self::of(lua).check(lua).map(|()| VmState::Continue))
    }
}

/// The limits for work in Rust, where the hook doesn't fire.
pub(super) struct Meter<'a> {
    lua: &'a Lua,
    steps: usize,
    memory_max: usize,
}

impl<'a> Meter<'a> {
    pub(super) fn new(lua: &'a Lua) -> Self {
        Self { lua, steps: 0, memory_max: Context::of(lua).memory_max.get() }
    }

    /// Counts work, and checks the run once enough has added up.
    pub(super) fn spend(&mut self, steps: usize) -> Result<()> {
        self.steps += steps;
        if self.steps < CHECK_STEPS { Ok(()) } else { self.check() }
    }

    /// Checks the run now. Call this before work of an unknown size.
    pub(super) fn check(&mut self) -> Result<()> {
        self.steps = 0;
        Context::of(self.lua).check(self.lua)
    }

    /// Stops the run if a buffer of this size would exceed the memory limit.
    pub(super) fn fit(&self, bytes: usize) -> Result<()> {
        if bytes > self.memory_max {
            return Err(Context::of(self.lua).stop_for_memory());
        }
        Ok(())
    }

    /// Appends to a buffer, within both limits.
    pub(super) fn append(&mut self, buffer: &mut Vec<u8>, bytes: &[u8]) -> Result<()> {
        self.fit(buffer.len() + bytes.len())?;
        buffer.extend_from_slice(bytes);
        self.spend(1 + bytes.len())
    }
}
