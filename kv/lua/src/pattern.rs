//! Matches Lua 5.1 patterns (reference manual, section 5.4.1).
//!
//! Lua's own matcher can backtrack for years, and overflow the stack. This one reports its work to
//! a [`Meter`] and limits its depth. Like Lua's, it finds a syntax error only when it gets there.

use std::ops::Range;

use mlua::{Lua, Result};

use super::context::Meter;
use super::errors::raise;
use super::reply::until_nul;

const CAPTURES_MAX: usize = 32;

/// Each parenthesis and each repeated item takes one level.
const DEPTH_MAX: usize = 1000;

#[derive(Clone, Copy)]
pub(super) enum Capture<'a> {
    Open { start: usize },
    Text(&'a [u8]),
    Position(usize),
}

/// One element of a pattern.
enum Item<'a> {
    /// A class, and the quantifier after it.
    Repeat(Class<'a>, Option<u8>),
    Open,
    Close,
    Position,
    End,
    Balanced(u8, u8),
    Frontier(Class<'a>),
    BackReference(u8),
}

/// A set of bytes.
#[derive(Clone, Copy)]
enum Class<'a> {
    Any,
    Byte(u8),
    /// The character after a `%`.
    Escape(u8),
    Set {
        members: &'a [u8],
        is_negated: bool,
    },
}

pub(super) struct Matcher<'a> {
    pub(super) meter: Meter<'a>,
    /// The captures of the last match.
    pub(super) captures: Vec<Capture<'a>>,
    lua: &'a Lua,
    text: &'a [u8],
    pattern: &'a [u8],
    is_anchored: bool,
}

impl<'a> Matcher<'a> {
    /// Returns a matcher. Unless `can_anchor` is set, a leading `^` is an ordinary character.
    pub(super) fn new(lua: &'a Lua, text: &'a [u8], pattern: &'a [u8], can_anchor: bool) -> Self {
        let is_anchored = can_anchor && pattern.starts_with(b"^");
        let pattern = &until_nul(pattern)[usize::from(is_anchored)..];
        Self { meter: Meter::new(lua), captures: Vec::new(), lua, text, pattern, is_anchored }
    }

    /// Returns the first match that starts at `from` or later.
    pub(super) fn find(&mut self, from: usize) -> Result<Option<Range<usize>>> {
        for start in from..=self.text.len() {
            self.captures.clear();
            if let Some(end) = self.matches(start, self.pattern, 0)? {
                return Ok(Some(start..end));
            }
            if self.is_anchored {
                break;
            }
        }
        Ok(None)
    }

    /// Returns where to look for the next match. This is past the text if there can't be one.
    pub(super) fn resume_after(&self, found: &Range<usize>) -> usize {
        if self.is_anchored { self.text.len() + 1 } else { found.end.max(found.start + 1) }
    }

    /// Returns the end of a match of `pattern` at `at`. A mismatch leaves the captures unchanged.
    fn matches(
        &mut self,
        mut at: usize,
        mut pattern: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return Err(raise(self.lua, "pattern too complex"));
        }

        while !pattern.is_empty() {
            let (item, rest) = Item::parse(pattern).map_err(|problem| raise(self.lua, problem))?;
            self.meter.spend(pattern.len() - rest.len())?;

            let next = match item {
                Item::Repeat(class, None) => self.is_at(class, at).then_some(at + 1),
                Item::Repeat(class, Some(b'-')) => return self.shortest(class, at, rest, depth),
                Item::Repeat(class, Some(quantifier)) => {
                    return self.longest(class, quantifier, at, rest, depth);
                }
                Item::Open => return self.open(Capture::Open { start: at }, at, rest, depth),
                Item::Position => return self.open(Capture::Position(at), at, rest, depth),
                Item::Close => return self.close(at, rest, depth),
                Item::End => (at == self.text.len()).then_some(at),
                Item::Balanced(open, close) => self.balanced(open, close, at)?,
                Item::Frontier(class) => self.is_frontier(class, at).then_some(at),
                Item::BackReference(digit) => self.back_reference(digit, at)?,
            };
            let Some(next) = next else { return Ok(None) };
            (at, pattern) = (next, rest);
        }
        Ok(Some(at))
    }

    fn longest(
        &mut self,
        class: Class<'_>,
        quantifier: u8,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        let count_min = usize::from(quantifier == b'+');
        let count_max = if quantifier == b'?' { 1 } else { usize::MAX };
        let mut count = 0;
        while count < count_max && self.is_at(class, at + count) {
            self.meter.spend(class.steps())?;
            count += 1;
        }

        for count in (count_min..=count).rev() {
            if let Some(end) = self.matches(at + count, rest, depth + 1)? {
                return Ok(Some(end));
            }
        }
        Ok(None)
    }

    fn shortest(
        &mut self,
        class: Class<'_>,
        mut at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        loop {
            let end = self.matches(at, rest, depth + 1)?;
            if end.is_some() || !self.is_at(class, at) {
                return Ok(end);
            }
            self.meter.spend(class.steps())?;
            at += 1;
        }
    }

    fn open(
        &mut self,
        capture: Capture<'a>,
        at: usize,
        rest: &[u8],
        depth: usize,
    ) -> Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return Err(raise(self.lua, "too many captures"));
        }

        self.captures.push(capture);
        let end = self.matches(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures.pop();
        }
        Ok(end)
    }

    fn close(&mut self, at: usize, rest: &[u8], depth: usize) -> Result<Option<usize>> {
        let mut captures = self.captures.iter().enumerate();
        let innermost = captures.rfind(|(_, capture)| matches!(capture, Capture::Open { .. }));
        let Some((index, &Capture::Open { start })) = innermost else {
            return Err(raise(self.lua, "invalid pattern capture"));
        };

        self.captures[index] = Capture::Text(&self.text[start..at]);
        let end = self.matches(at, rest, depth + 1)?;
        if end.is_none() {
            self.captures[index] = Capture::Open { start };
        }
        Ok(end)
    }

    fn balanced(&mut self, open: u8, close: u8, at: usize) -> Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }

        let mut unclosed = 1;
        for index in at + 1..self.text.len() {
            self.meter.spend(1)?;
            match self.text[index] {
                byte if byte == close && unclosed == 1 => return Ok(Some(index + 1)),
                byte if byte == close => unclosed -= 1,
                byte if byte == open => unclosed += 1,
                _ => {}
            }
        }
        Ok(None)
    }

    fn back_reference(&mut self, digit: u8, at: usize) -> Result<Option<usize>> {
        match digit.checked_sub(b'1').and_then(|index| self.captures.get(usize::from(index))) {
            Some(&Capture::Text(text)) => {
                self.meter.spend(text.len())?;
                Ok(self.text[at..].starts_with(text).then_some(at + text.len()))
            }
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open { .. }) | None => Err(raise(self.lua, "invalid capture index")),
        }
    }

    fn is_at(&self, class: Class<'_>, at: usize) -> bool {
        self.text.get(at).is_some_and(|&byte| class.contains(byte))
    }

    /// Returns whether the text enters the class at `at`. Both ends of the text count as NUL.
    fn is_frontier(&self, class: Class<'_>, at: usize) -> bool {
        let before = self.text[..at].last().copied().unwrap_or(0);
        let after = self.text.get(at).copied().unwrap_or(0);
        !class.contains(before) && class.contains(after)
    }
}

/// An element and the rest of the pattern, or a syntax error.
type Parsed<'a, T> = std::result::Result<(T, &'a [u8]), &'static str>;

impl<'a> Item<'a> {
    fn parse(pattern: &'a [u8]) -> Parsed<'a, Self> {
        Ok(match pattern {
            [b'(', b')', rest @ ..] => (Self::Position, rest),
            [b'(', rest @ ..] => (Self::Open, rest),
            [b')', rest @ ..] => (Self::Close, rest),
            [b'$'] => (Self::End, &[]),
            [b'%', b'b', open, close, rest @ ..] => (Self::Balanced(*open, *close), rest),
            [b'%', b'b', ..] => return Err("unbalanced pattern"),
            [b'%', b'f', b'[', set @ ..] => {
                let (class, rest) = Class::parse_set(set)?;
                (Self::Frontier(class), rest)
            }
            [b'%', b'f', ..] => return Err("missing '[' after '%f' in pattern"),
            [b'%', digit @ b'0'..=b'9', rest @ ..] => (Self::BackReference(*digit), rest),
            _ => match Class::parse(pattern)? {
                (class, [quantifier @ (b'?' | b'*' | b'+' | b'-'), rest @ ..]) => {
                    (Self::Repeat(class, Some(*quantifier)), rest)
                }
                (class, rest) => (Self::Repeat(class, None), rest),
            },
        })
    }
}

impl<'a> Class<'a> {
    fn parse(pattern: &'a [u8]) -> Parsed<'a, Self> {
        match pattern {
            [] | [b'%'] => Err("malformed pattern (ends with '%')"),
            [b'%', name, rest @ ..] => Ok((Self::Escape(*name), rest)),
            [b'[', set @ ..] => Self::parse_set(set),
            [b'.', rest @ ..] => Ok((Self::Any, rest)),
            [byte, rest @ ..] => Ok((Self::Byte(*byte), rest)),
        }
    }

    /// Parses what follows a `[`. The first member may be a `]`.
    fn parse_set(set: &'a [u8]) -> Parsed<'a, Self> {
        let is_negated = set.starts_with(b"^");
        let set = &set[usize::from(is_negated)..];

        let mut len = 0;
        loop {
            match set.get(len) {
                None => return Err("malformed pattern (missing ']')"),
                Some(b']') if len > 0 => break,
                Some(b'%') => len += 2,
                Some(_) => len += 1,
            }
        }
        Ok((Self::Set { members: &set[..len], is_negated }, &set[len + 1..]))
    }

    fn contains(self, byte: u8) -> bool {
        match self {
            Self::Any => true,
            Self::Byte(expected) => byte == expected,
            Self::Escape(name) => is_in_named_class(name, byte),
            Self::Set { members, is_negated } => is_member(members, byte) != is_negated,
        }
    }

    /// Returns the cost of [`Class::contains`].
    fn steps(self) -> usize {
        if let Self::Set { members, .. } = self { members.len() } else { 1 }
    }
}

fn is_member(mut members: &[u8], byte: u8) -> bool {
    loop {
        let (is_match, rest) = match members {
            [] => return false,
            // A range that ends in `%` leaves this behind, and Lua then escapes the bracket.
            [b'%'] => return byte == b']',
            [b'%', name, rest @ ..] => (is_in_named_class(*name, byte), rest),
            [first, b'-', last, rest @ ..] => ((*first..=*last).contains(&byte), rest),
            [member, rest @ ..] => (*member == byte, rest),
        };
        if is_match {
            return true;
        }
        members = rest;
    }
}

fn is_in_named_class(name: u8, byte: u8) -> bool {
    let is_in = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | b'\t'..=b'\r'),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return byte == name,
    };
    is_in != name.is_ascii_uppercase()
}
