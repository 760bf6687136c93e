//! Defines library functions in Rust, and checks their arguments as Lua's own functions do.

use std::fmt::Display;

use mlua::{Error, IntoLuaMulti, Lua, LuaString, MultiValue, Result, Table, Value};

use super::errors::raise;

/// The arguments of a call. Positions start at 1.
pub(super) struct Arguments<'a> {
    pub(super) lua: &'a Lua,
    pub(super) values: MultiValue,
    function: &'static str,
}

/// Adds a function to a library.
pub(super) fn define<R: IntoLuaMulti>(
    lua: &Lua,
    library: &Table,
    name: &'static str,
    body: impl Fn(&Arguments<'_>) -> Result<R> + 'static,
) -> Result<()> {
    let function = move |lua: &Lua, values| body(&Arguments { lua, values, function: name });
    library.raw_set(name, lua.create_function(function)?)
}

impl Arguments<'_> {
    pub(super) fn get(&self, position: usize) -> &Value {
        self.values.get(position - 1).unwrap_or(&Value::Nil)
    }

    pub(super) fn string(&self, position: usize) -> Result<LuaString> {
        let string = self.lua.coerce_string(self.get(position).clone())?;
        string.ok_or_else(|| self.wrong_type(position, "string"))
    }

    pub(super) fn number(&self, position: usize) -> Result<f64> {
        let number = self.lua.coerce_number(self.get(position).clone())?;
        number.ok_or_else(|| self.wrong_type(position, "number"))
    }

    pub(super) fn integer(&self, position: usize) -> Result<i64> {
        self.number(position).map(|number| number as i64)
    }

    pub(super) fn integer_or(&self, position: usize, default: i64) -> Result<i64> {
        if self.get(position).is_nil() { Ok(default) } else { self.integer(position) }
    }

    pub(super) fn invalid(&self, position: usize, problem: impl Display) -> Error {
        // In `text:find(...)`, Lua doesn't count `text`.
        let is_method =
            self.lua.inspect_stack(0, |frame| frame.names().name_what == Some("method"));
        let position = position - usize::from(is_method == Some(true));
        raise(self.lua, format_args!("bad argument #{position} to '{}' ({problem})", self.function))
    }

    fn wrong_type(&self, position: usize, expected: &str) -> Error {
        let actual = self.values.get(position - 1).map_or("no value", type_name);
        self.invalid(position, format_args!("{expected} expected, got {actual}"))
    }
}

/// Returns the value if it is a number. mlua has two variants for Lua's one type.
pub(super) fn as_number(value: &Value) -> Option<f64> {
    match *value {
        Value::Integer(integer) => Some(integer as f64),
        Value::Number(number) => Some(number),
        _ => None,
    }
}

/// Returns what Lua's `type` returns.
pub(super) fn type_name(value: &Value) -> &'static str {
    match value {
        Value::Integer(_) => "number",
        Value::LightUserData(_) => "userdata",
        other => other.type_name(),
    }
}
