//! Builds the globals that scripts see. `sandbox.lua` guards them and makes them read-only.

use mlua::{Lua, Result, Table, Value};

use super::arguments::{Arguments, define};
use super::context::Context;
use super::errors::{self, SANDBOX_NAME, raise};
use super::{bit, json_decode, json_encode, redis, strings};

pub(super) struct Sandbox {
    /// The table that holds the globals. Scripts can't reach it.
    pub(super) globals: Table,
    /// The read-only view of `globals`.
    pub(super) environment: Table,
}

impl Sandbox {
    pub(super) fn new(lua: &Lua) -> Result<Self> {
        let native = lua.create_table()?;
        define(lua, &native, "recover", |args| errors::recover(args.lua, args.get(1).clone()))?;
        define(lua, &native, "check", |args| Context::of(args.lua).check(args.lua))?;
        strings::install(lua, &lua.globals().get("string")?, &native)?;

        let math = lua.globals().get("math")?;
        define(lua, &math, "random", random)?;
        define(lua, &math, "randomseed", |args| {
            let seed = args.integer(1)? as u64;
            Context::of(args.lua).random.borrow_mut().seed(seed);
            Ok(())
        })?;

        let cjson = lua.create_table_from([("null", Value::NULL)])?;
        define(lua, &cjson, "encode", json_encode::encode)?;
        define(lua, &cjson, "decode", json_decode::decode)?;

        let chunk = lua.load(include_str!("sandbox.lua")).set_name(SANDBOX_NAME);
        let (globals, environment) =
            chunk.call((native, redis::library(lua)?, cjson, bit::library(lua)?))?;
        Ok(Self { globals, environment })
    }
}

/// Implements `math.random`. Lua's own shares its state with the whole process.
fn random(args: &Arguments<'_>) -> Result<f64> {
    let context = Context::of(args.lua);
    let range = match args.values.len() {
        0 => return Ok(context.random.borrow_mut().f64()),
        1 => 1..=args.integer(1)?,
        2 => args.integer(1)?..=args.integer(2)?,
        _ => return Err(raise(args.lua, "wrong number of arguments")),
    };
    if range.is_empty() {
        return Err(args.invalid(args.values.len(), "interval is empty"));
    }
    Ok(context.random.borrow_mut().i64(range) as f64)
}
