//! Converts the value that a script returns to a reply in the client's protocol.
//!
//! Tables are read without their metamethods, so no code of the script runs here.

use bytes::Bytes;
use mlua::{Lua, Result, Table, Value};

use super::arguments::as_number;
use super::context::{Context, Meter, VALUE_STEPS};

const BYTES_MAX: usize = 16 << 20;
const DEPTH_MAX: usize = 128;

pub(super) fn encode(lua: &Lua, value: &Value, is_resp3: bool) -> Result<Bytes> {
    let mut encoder = Encoder { lua, meter: Meter::new(lua), out: Vec::new(), is_resp3, depth: 0 };
    encoder.value(value)?;
    Ok(encoder.out.into())
}

/// Returns the shortest text that parses to `number`, in the notation that Redis chooses.
pub(super) fn format_double(number: f64) -> String {
    if number.is_nan() {
        return "nan".into();
    }
    let is_integer = number.fract() == 0.0 && number.abs() <= (1u64 << 62) as f64;
    if is_integer && number != 0.0 {
        return (number as i64).to_string();
    }

    let scientific = format!("{number:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else { return scientific };
    let exponent: i32 = exponent.parse().expect("an exponent is an integer");
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count() as i32;

    // The power of ten of the last digit.
    let scale = exponent + 1 - digits;
    if (-6..=7).contains(&scale) || (scale < 0 && exponent.abs() < 4) {
        number.to_string()
    } else {
        format!("{mantissa}e{exponent:+}")
    }
}

struct Encoder<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    out: Vec<u8>,
    is_resp3: bool,
    depth: usize,
}

impl Encoder<'_> {
    fn value(&mut self, value: &Value) -> Result<()> {
        self.meter.spend(VALUE_STEPS)?;
        match *value {
            Value::String(ref string) => self.bulk(b'$', &[&string.as_bytes()]),
            Value::Integer(integer) => self.header(b':', integer),
            Value::Number(number) => self.header(b':', truncate(number)),
            Value::Boolean(boolean) => self.boolean(boolean),
            Value::Table(ref table) => self.nested(table),
            _ => self.null(),
        }
    }

    fn boolean(&mut self, boolean: bool) -> Result<()> {
        match (Context::of(self.lua).is_resp3.get(), self.is_resp3, boolean) {
            (true, true, _) => self.line(b'#', if boolean { b"t" } else { b"f" }),
            (false, _, false) => self.null(),
            _ => self.header(b':', boolean.into()),
        }
    }

    fn null(&mut self) -> Result<()> {
        self.write(if self.is_resp3 { b"_\r\n" } else { b"$-1\r\n" })
    }

    fn nested(&mut self, table: &Table) -> Result<()> {
        if self.depth == DEPTH_MAX {
            let reason = format!("ERR the script's reply nests more than {DEPTH_MAX} tables");
            return Err(Context::of(self.lua).stop(reason));
        }
        self.depth += 1;
        self.table(table)?;
        self.depth -= 1;
        Ok(())
    }

    fn table(&mut self, table: &Table) -> Result<()> {
        if let Value::String(text) = table.raw_get("err")? {
            return self.error(until_nul(&text.as_bytes()));
        }
        if let Value::String(text) = table.raw_get("ok")? {
            return self.line(b'+', until_nul(&text.as_bytes()));
        }
        if let Some(number) = as_number(&table.raw_get("double")?) {
            return self.line_or_bulk(b',', format_double(number).as_bytes());
        }
        if let Value::String(digits) = table.raw_get("big_number")? {
            return self.line_or_bulk(b'(', &digits.as_bytes());
        }
        if let Value::Table(verbatim) = table.raw_get("verbatim_string")?
            && let Value::String(format) = verbatim.raw_get("format")?
            && let Value::String(text) = verbatim.raw_get("string")?
        {
            return self.verbatim(&format.as_bytes(), &text.as_bytes());
        }
        if let Value::Table(map) = table.raw_get("map")? {
            return self.entries(&map, true);
        }
        if let Value::Table(set) = table.raw_get("set")? {
            return self.entries(&set, false);
        }
        self.list(table)
    }

    /// Writes the elements before the first `nil`.
    fn list(&mut self, table: &Table) -> Result<()> {
        let start = self.out.len();
        let mut count = 0;
        for value in table.sequence_values() {
            self.value(&value?)?;
            count += 1;
        }
        self.insert_header(start, b'*', count)
    }

    /// Writes a map, or the keys as a set.
    fn entries(&mut self, table: &Table, is_map: bool) -> Result<()> {
        // Even an empty table can have many slots to visit.
        self.meter.check()?;

        let start = self.out.len();
        let mut count = 0;
        for pair in table.pairs() {
            let (key, value) = pair?;
            self.value(&key)?;
            if is_map {
                self.value(&value)?;
            }
            count += 1;
        }

        match (self.is_resp3, is_map) {
            (true, true) => self.insert_header(start, b'%', count),
            (true, false) => self.insert_header(start, b'~', count),
            (false, true) => self.insert_header(start, b'*', 2 * count),
            (false, false) => self.insert_header(start, b'*', count),
        }
    }

    fn error(&mut self, text: &[u8]) -> Result<()> {
        self.meter.spend(text.len())?;
        self.line(b'-', trim_line_breaks(text))
    }

    fn verbatim(&mut self, format: &[u8], text: &[u8]) -> Result<()> {
        if !self.is_resp3 {
            return self.bulk(b'$', &[text]);
        }
        let format = &format[..format.len().min(3)];
        self.bulk(b'=', &[format, &b"   :"[format.len()..], text])
    }

    /// Writes a type that only RESP3 has. Other clients get its text as a string.
    fn line_or_bulk(&mut self, kind: u8, text: &[u8]) -> Result<()> {
        if self.is_resp3 {
            return self.line(kind, text);
        }
        self.header(b'$', text.len() as i64)?;
        self.end_line(text)
    }

    fn bulk(&mut self, kind: u8, parts: &[&[u8]]) -> Result<()> {
        self.header(kind, parts.iter().map(|part| part.len() as i64).sum())?;
        parts.iter().try_for_each(|part| self.write(part))?;
        self.write(b"\r\n")
    }

    /// Puts a header before the elements that begin at `start`.
    fn insert_header(&mut self, start: usize, kind: u8, count: i64) -> Result<()> {
        let end = self.out.len();
        self.header(kind, count)?;

        let header_bytes = self.out.len() - end;
        self.out[start..].rotate_right(header_bytes);
        self.meter.spend(end - start)
    }

    fn header(&mut self, kind: u8, number: i64) -> Result<()> {
        self.line(kind, number.to_string().as_bytes())
    }

    fn line(&mut self, kind: u8, text: &[u8]) -> Result<()> {
        self.write(&[kind])?;
        self.end_line(text)
    }

    /// Writes text with spaces for its line breaks, and ends the line.
    fn end_line(&mut self, text: &[u8]) -> Result<()> {
        let start = self.out.len();
        self.write(text)?;
        for byte in &mut self.out[start..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.write(b"\r\n")
    }

    fn write(&mut self, bytes: &[u8]) -> Result<()> {
        if self.out.len() + bytes.len() > BYTES_MAX {
            let reason = format!("ERR the script's reply is larger than {} MiB", BYTES_MAX >> 20);
            return Err(Context::of(self.lua).stop(reason));
        }
        self.meter.append(&mut self.out, bytes)
    }
}

/// Drops the fraction. Like Redis on x86-64, returns `i64::MIN` for a number that doesn't fit.
fn truncate(number: f64) -> i64 {
    if number < i64::MAX as f64 { number as i64 } else { i64::MIN }
}

/// Returns the text that C code would see.
pub(super) fn until_nul(text: &[u8]) -> &[u8] {
    &text[..memchr::memchr(0, text).unwrap_or(text.len())]
}

pub(super) fn trim_line_breaks(mut text: &[u8]) -> &[u8] {
    while let [rest @ .., b'\r' | b'\n'] = text {
        text = rest;
    }
    text
}
