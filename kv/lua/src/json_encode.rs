//! `cjson.encode`, with the default settings of Redis.

use std::ops::RangeInclusive;

use mlua::{Error, Lua, LuaString, Result, Table, Value};

use super::arguments::{Arguments, as_number, type_name};
use super::context::{Meter, VALUE_STEPS};
use super::errors::raise;

/// The deepest nesting of arrays and objects, in both directions.
pub(super) const DEPTH_MAX: usize = 1000;

/// Any other key makes a table an object.
const INDICES: RangeInclusive<f64> = 1.0..=i32::MAX as f64;

/// A longer array must be at least half full.
const SPARSE_LEN_MAX: f64 = 10.0;

pub(super) fn encode(args: &Arguments<'_>) -> Result<LuaString> {
    if args.values.len() != 1 {
        return Err(args.invalid(1, "expected 1 argument"));
    }

    let mut encoder = Encoder { lua: args.lua, meter: Meter::new(args.lua), out: Vec::new() };
    encoder.value(args.get(1), 0)?;
    args.lua.create_string(encoder.out)
}

struct Encoder<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    out: Vec<u8>,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> Result<()> {
        self.meter.spend(VALUE_STEPS)?;
        match value {
            Value::Nil | Value::LightUserData(_) => self.write(b"null"),
            Value::Boolean(true) => self.write(b"true"),
            Value::Boolean(false) => self.write(b"false"),
            Value::Integer(_) | Value::Number(_) => self.number(value),
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Table(_) if depth == DEPTH_MAX => {
                Err(raise(self.lua, format!("Cannot serialise, excessive nesting ({})", depth + 1)))
            }
            Value::Table(table) => match self.array_len(table)? {
                0 => self.object(table, depth + 1),
                len => self.array(table, len, depth + 1),
            },
            other => Err(self.refuse(type_name(other), "type not supported")),
        }
    }

    /// Returns the largest key if all keys are array indices, and 0 otherwise.
    fn array_len(&mut self, table: &Table) -> Result<usize> {
        // Even an empty table can have many slots to visit.
        self.meter.check()?;

        let (mut len, mut count) = (0.0, 0.0);
        for pair in table.pairs::<Value, Value>() {
            self.meter.spend(VALUE_STEPS)?;
            match as_number(&pair?.0) {
                Some(key) if INDICES.contains(&key) && key.fract() == 0.0 => len = key.max(len),
                _ => return Ok(0),
            }
            count += 1.0;
        }

        if len > SPARSE_LEN_MAX && len > 2.0 * count {
            return Err(self.refuse("table", "excessively sparse array"));
        }
        Ok(len as usize)
    }

    fn array(&mut self, table: &Table, len: usize, depth: usize) -> Result<()> {
        for index in 1..=len {
            self.write(if index == 1 { b"[" } else { b"," })?;
            self.value(&table.raw_get(index)?, depth)?;
        }
        self.write(b"]")
    }

    fn object(&mut self, table: &Table, depth: usize) -> Result<()> {
        self.write(b"{")?;
        // Not `for_each`, which nests C calls. Lua allows only 200 of those.
        for (index, pair) in table.pairs().enumerate() {
            let (key, value) = pair?;
            self.write(if index == 0 { b"" } else { b"," })?;
            self.key(&key)?;
            self.write(b":")?;
            self.value(&value, depth)?;
        }
        self.write(b"}")
    }

    fn key(&mut self, key: &Value) -> Result<()> {
        match key {
            Value::String(string) => self.string(&string.as_bytes()),
            Value::Integer(_) | Value::Number(_) => {
                self.write(b"\"")?;
                self.number(key)?;
                self.write(b"\"")
            }
            other => Err(self.refuse(type_name(other), "table key must be a number or string")),
        }
    }

    /// Writes a number as Lua prints it, with at most 14 significant digits.
    fn number(&mut self, number: &Value) -> Result<()> {
        match self.lua.coerce_string(number.clone())? {
            Some(text) if as_number(number).is_some_and(f64::is_finite) => {
                self.write(&text.as_bytes())
            }
            _ => Err(self.refuse("number", "must not be NaN or Inf")),
        }
    }

    /// Writes a string. Bytes above 127 pass unchanged, even if they are not UTF-8.
    fn string(&mut self, mut text: &[u8]) -> Result<()> {
        let needs_escape = |byte: &u8| byte.is_ascii_control() || b"\"\\/".contains(byte);

        self.write(b"\"")?;
        while let Some(at) = text.iter().position(needs_escape) {
            self.write(&text[..at])?;
            match text[at] {
                0x08 => self.write(b"\\b")?,
                0x0c => self.write(b"\\f")?,
                b'\n' => self.write(b"\\n")?,
                b'\r' => self.write(b"\\r")?,
                b'\t' => self.write(b"\\t")?,
                byte @ (b'"' | b'\\' | b'/') => self.write(&[b'\\', byte])?,
                byte => self.write(format!("\\u{byte:04x}").as_bytes())?,
            }
            text = &text[at + 1..];
        }
        self.write(text)?;
        self.write(b"\"")
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        self.meter.append(&mut self.out, bytes)
    }

    fn refuse(&self, kind: &str, problem: &str) -> Error {
        raise(self.lua, format!("Cannot serialise {kind}: {problem}"))
    }
}
