//! `cjson.decode`, with the default settings of Redis.
//!
//! It accepts more than JSON does: strings that are not UTF-8, and numbers like `0x1f` and `inf`.

use mlua::{Error, Lua, Result, Value};

use super::arguments::Arguments;
use super::context::{Meter, VALUE_STEPS};
use super::errors::raise;
use super::json_encode::DEPTH_MAX;

pub(super) fn decode(args: &Arguments<'_>) -> Result<Value> {
    if args.values.len() != 1 {
        return Err(args.invalid(1, "expected 1 argument"));
    }
    let lua = args.lua;
    let text = args.string(1)?.as_bytes();
    if text.len() >= 2 && text[..2].contains(&0) {
        return Err(raise(lua, "JSON parser does not support UTF-16 or UTF-32"));
    }

    let mut decoder = Decoder { lua, meter: Meter::new(lua), text: &text, at: 0, token_start: 0 };
    let first = decoder.token()?;
    let value = decoder.value(first, 0)?;
    match decoder.token()? {
        Token::End => Ok(value),
        other => Err(decoder.unexpected("the end", &other)),
    }
}

enum Token {
    /// One of `{}[]:,`.
    Mark(u8),
    Scalar(Value),
    Invalid(&'static str),
    End,
}

impl Token {
    /// Returns the name that Redis uses in its errors.
    fn name(&self) -> &'static str {
        match self {
            Self::Mark(b'{') => "T_OBJ_BEGIN",
            Self::Mark(b'}') => "T_OBJ_END",
            Self::Mark(b'[') => "T_ARR_BEGIN",
            Self::Mark(b']') => "T_ARR_END",
            Self::Mark(b':') => "T_COLON",
            Self::Mark(_) => "T_COMMA",
            Self::Scalar(Value::String(_)) => "T_STRING",
            Self::Scalar(Value::Number(_)) => "T_NUMBER",
            Self::Scalar(Value::Boolean(_)) => "T_BOOLEAN",
            Self::Scalar(_) => "T_NULL",
            Self::Invalid(problem) => problem,
            Self::End => "T_END",
        }
    }
}

struct Decoder<'a> {
    lua: &'a Lua,
    meter: Meter<'a>,
    text: &'a [u8],
    at: usize,
    /// The offset that an error reports.
    token_start: usize,
}

impl Decoder<'_> {
    fn value(&mut self, first: Token, depth: usize) -> Result<Value> {
        match first {
            Token::Scalar(value) => Ok(value),
            Token::Mark(b'[' | b'{') if depth == DEPTH_MAX => {
                let problem = format!("Found too many nested data structures ({})", depth + 1);
                Err(self.fail(&problem))
            }
            Token::Mark(b'[') => self.array(depth + 1),
            Token::Mark(b'{') => self.object(depth + 1),
            other => Err(self.unexpected("value", &other)),
        }
    }

    fn array(&mut self, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        let mut token = self.token()?;
        if let Token::Mark(b']') = token {
            return Ok(Value::Table(table));
        }

        loop {
            table.raw_push(self.value(token, depth)?)?;
            match self.token()? {
                Token::Mark(b',') => token = self.token()?,
                Token::Mark(b']') => return Ok(Value::Table(table)),
                other => return Err(self.unexpected("comma or array end", &other)),
            }
        }
    }

    fn object(&mut self, depth: usize) -> Result<Value> {
        let table = self.lua.create_table()?;
        let mut token = self.token()?;
        if let Token::Mark(b'}') = token {
            return Ok(Value::Table(table));
        }

        loop {
            let Token::Scalar(Value::String(key)) = token else {
                return Err(self.unexpected("object key string", &token));
            };
            let first = match self.token()? {
                Token::Mark(b':') => self.token()?,
                other => return Err(self.unexpected("colon", &other)),
            };
            table.raw_set(key, self.value(first, depth)?)?;

            match self.token()? {
                Token::Mark(b',') => token = self.token()?,
                Token::Mark(b'}') => return Ok(Value::Table(table)),
                other => return Err(self.unexpected("comma or object end", &other)),
            }
        }
    }

    fn token(&mut self) -> Result<Token> {
        let start = self.at;
        while let Some(b' ' | b'\t' | b'\r' | b'\n') = self.text.get(self.at) {
            self.at += 1;
        }
        self.token_start = self.at;

        let (token, len) = match &self.text[self.at..] {
            [] | [0, ..] => (Token::End, 0),
            [mark @ (b'{' | b'}' | b'[' | b']' | b':' | b','), ..] => (Token::Mark(*mark), 1),
            [b'"', ..] => self.string()?,
            rest if rest.starts_with(b"true") => (Token::Scalar(Value::Boolean(true)), 4),
            rest if rest.starts_with(b"false") => (Token::Scalar(Value::Boolean(false)), 5),
            rest if rest.starts_with(b"null") => (Token::Scalar(Value::NULL), 4),
            rest => number(rest),
        };
        self.at += len;
        self.meter.spend(VALUE_STEPS + self.at - start)?;
        Ok(token)
    }

    /// Returns the string at the current offset, and its length in the text.
    fn string(&mut self) -> Result<(Token, usize)> {
        let mut string = Vec::new();
        let mut rest = &self.text[self.at + 1..];
        let problem = loop {
            let plain = memchr::memchr3(b'"', b'\\', 0, rest).unwrap_or(rest.len());
            self.meter.append(&mut string, &rest[..plain])?;
            rest = &rest[plain..];

            let (character, len) = match rest {
                [b'"', after @ ..] => {
                    let string = Value::String(self.lua.create_string(string)?);
                    return Ok((Token::Scalar(string), self.text.len() - after.len() - self.at));
                }
                [b'\\', b'u', ..] => match unicode_escape(rest) {
                    Some(escape) => escape,
                    None => break "invalid unicode escape code",
                },
                [b'\\', byte @ (b'"' | b'\\' | b'/'), ..] => (char::from(*byte), 2),
                [b'\\', b'b', ..] => ('\x08', 2),
                [b'\\', b'f', ..] => ('\x0c', 2),
                [b'\\', b'n', ..] => ('\n', 2),
                [b'\\', b'r', ..] => ('\r', 2),
                [b'\\', b't', ..] => ('\t', 2),
                [b'\\', ..] => break "invalid escape code",
                _ => break "unexpected end of string",
            };
            string.extend_from_slice(character.encode_utf8(&mut [0; 4]).as_bytes());
            rest = &rest[len..];
        };

        self.token_start = self.text.len() - rest.len();
        Ok((Token::Invalid(problem), 0))
    }

    fn unexpected(&self, expected: &str, found: &Token) -> Error {
        self.fail(&format!("Expected {expected} but found {}", found.name()))
    }

    fn fail(&self, problem: &str) -> Error {
        raise(self.lua, format_args!("{problem} at character {}", self.token_start + 1))
    }
}

/// Returns the number that starts `text`, and its length.
fn number(text: &[u8]) -> (Token, usize) {
    let has_sign = matches!(text[0], b'+' | b'-');
    let unsigned = &text[usize::from(has_sign)..];
    let sign = if text[0] == b'-' { -1.0 } else { 1.0 };

    let parsed = match unsigned {
        [b'0', b'x' | b'X', digit, ..] if digit.is_ascii_hexdigit() => Some(hexadecimal(unsigned)),
        [b'.', ..] if !has_sign => None,
        _ => decimal(unsigned).or_else(|| named_number(unsigned)),
    };
    match parsed {
        Some((number, len)) => {
            (Token::Scalar(Value::Number(number.copysign(sign))), usize::from(has_sign) + len)
        }
        None if has_sign => (Token::Invalid("invalid number"), 0),
        None => (Token::Invalid("invalid token"), 0),
    }
}

fn decimal(text: &[u8]) -> Option<(f64, usize)> {
    let skip_digits = |at: usize| at + text[at..].iter().take_while(|b| b.is_ascii_digit()).count();

    let mut len = skip_digits(0);
    if text.get(len) == Some(&b'.') {
        len = skip_digits(len + 1);
    }
    match text[len..] {
        [b'e' | b'E', b'0'..=b'9', ..] => len = skip_digits(len + 1),
        [b'e' | b'E', b'+' | b'-', b'0'..=b'9', ..] => len = skip_digits(len + 2),
        _ => {}
    }
    Some((str::from_utf8(&text[..len]).ok()?.parse().ok()?, len))
}

fn hexadecimal(text: &[u8]) -> (f64, usize) {
    let digits = text[2..].iter().map_while(|&byte| char::from(byte).to_digit(16));
    digits.fold((0.0, 2), |(number, len), digit| (number * 16.0 + f64::from(digit), len + 1))
}

fn named_number(text: &[u8]) -> Option<(f64, usize)> {
    let names = [("infinity", f64::INFINITY), ("inf", f64::INFINITY), ("nan", f64::NAN)];
    names.into_iter().find_map(|(name, number)| {
        text.get(..name.len())?
            .eq_ignore_ascii_case(name.as_bytes())
            .then_some((number, name.len()))
    })
}

/// Returns the character of the `\uXXXX` or the surrogate pair that starts `text`, and its length.
fn unicode_escape(text: &[u8]) -> Option<(char, usize)> {
    let units = text.chunks_exact(6).map_while(|escape| {
        let mut digits = escape.strip_prefix(b"\\u")?.iter();
        digits.try_fold(0, |unit, &digit| Some(unit * 16 + char::from(digit).to_digit(16)? as u16))
    });
    let character = char::decode_utf16(units).next()?.ok()?;
    Some((character, 6 * character.len_utf16()))
}
