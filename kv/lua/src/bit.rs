//! The `bit` library: operations on signed 32-bit integers.

use mlua::{Lua, Result, Table};

use super::arguments::{Arguments, define};

type Operation = fn(i32, i32) -> i32;

const FOLDS: [(&str, Operation); 3] =
    [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];

const SHIFTS: [(&str, Operation); 5] = [
    ("lshift", |bits, count| bits << count),
    ("rshift", |bits, count| (bits as u32 >> count) as i32),
    ("arshift", |bits, count| bits >> count),
    ("rol", |bits, count| bits.rotate_left(count as u32)),
    ("ror", |bits, count| bits.rotate_right(count as u32)),
];

pub(super) fn library(lua: &Lua) -> Result<Table> {
    let bit = lua.create_table()?;
    define(lua, &bit, "tobit", |args| bits(args, 1))?;
    define(lua, &bit, "bnot", |args| Ok(!bits(args, 1)?))?;
    define(lua, &bit, "bswap", |args| Ok(bits(args, 1)?.swap_bytes()))?;
    define(lua, &bit, "tohex", to_hex)?;

    for (name, fold) in FOLDS {
        define(lua, &bit, name, move |args| {
            let mut rest = 2..=args.values.len();
            rest.try_fold(bits(args, 1)?, |result, at| Ok(fold(result, bits(args, at)?)))
        })?;
    }
    for (name, shift) in SHIFTS {
        define(lua, &bit, name, move |args| Ok(shift(bits(args, 1)?, bits(args, 2)? & 31)))?;
    }
    Ok(bit)
}

/// Returns the last digits in hexadecimal. A negative count selects upper case.
fn to_hex(args: &Arguments<'_>) -> Result<String> {
    let all = format!("{:08x}", bits(args, 1)?);
    let count = if args.get(2).is_nil() { 8 } else { bits(args, 2)? };

    let digits = &all[8 - count.unsigned_abs().min(8) as usize..];
    Ok(if count < 0 { digits.to_uppercase() } else { digits.into() })
}

fn bits(args: &Arguments<'_>, position: usize) -> Result<i32> {
    Ok(args.number(position)?.round_ties_even() as i64 as i32)
}
