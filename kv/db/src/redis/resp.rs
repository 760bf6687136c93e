//! The Redis protocol (RESP), versions 2 and 3.
//!
//! The versions only differ in how replies are encoded. A command is either an array of strings or
//! a line of text (an "inline command").
//!
//! The `redis-protocol` crate has a decoder, but it isn't suitable for several reasons:
//!
//! * It parses nested arrays recursively, so a client that repeats `*1\r\n` a million times causes
//!   a stack overflow.
//! * There's no limit on the length of strings.
//! * When more data arrives, an incomplete command is parsed again from the start, which makes
//!   large ones very slow.
//! * The line break after a string isn't checked.
//!
//! Commands are simple enough that it doesn't take much to parse them ourselves. For replies,
//! the crate would build a tree and walk it twice. In tests, it still serves as a reference
//! in both directions.
//!
//! # Commands
//!
//! ```text
//! *2\r\n  $3\r\n GET\r\n  $1\r\n k\r\n        an array of bulk strings
//! GET k\r\n                                   or a line
//! ```
//!
//! The parser remembers its position between calls, so it reads each byte only once. Once a command
//! is complete, its arguments are slices of the input buffer.
//!
//! If a command exceeds a limit, it is skipped with an error, and the client can go on using the
//! connection. After a protocol error, the connection must be closed, since we don't know where the
//! next command starts.
//!
//! # Lines
//!
//! Quotes work like in `redis-cli`. `"…"` supports `\n \r \t \b \a \\ \"` and `\xHH`, and ignores
//! any other `\`. `'…'` only supports `\'`. A closing quote must be followed by a space.
//!
//! # Answers
//!
//! | answer | version 2 | version 3 |
//! |---|---|---|
//! | status, error, integer | `+` `-` `:` line | the same |
//! | string | `$<len>` line, bytes, line end | the same |
//! | verbatim text | a string | `=<len>` line, `txt:`, bytes, line end |
//! | nothing | `$-1` line | `_` line |
//! | list | `*<n>` line, n answers | the same |
//! | map | `*<2n>` line | `%<n>` line |
//! | set | `*<n>` line | `~<n>` line |

mod reader;

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, IoSlice, Write};
use std::iter::Peekable;
use std::slice::Iter;

use bytes::{Buf, Bytes, BytesMut};

pub use self::reader::{NoReply, Reply, parse_reply};
use crate::command::SHARED_BYTES_MIN;
use crate::command::limits;

/// Enough for a 64-bit integer and a line break.
const HEADER_BYTES_MAX: usize = 32;

/// If a command has more arguments, its buffer isn't kept for the next one.
const ARGS_KEPT_MAX: usize = 256;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decoded {
    Incomplete,
    /// If there are no arguments, this was an empty line or array, and should be ignored.
    Command,
    /// The command exceeded a limit, and was skipped. Only its name is returned, if that has fit.
    Oversized(Oversized),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Oversized {
    Argument(usize),
    Arguments(usize),
    Request,
}

impl fmt::Display for Oversized {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Oversized::Argument(bytes) => write!(
                f,
                "value has {bytes} bytes, the limit is {} (a key: {})",
                limits::VALUE_BYTES_MAX,
                limits::KEY_BYTES_MAX
            ),
            Oversized::Arguments(count) => {
                write!(f, "command has {count} arguments, the limit is {}", limits::ARGS_MAX)
            }
            Oversized::Request => {
                write!(f, "command is larger than {} bytes", limits::REQUEST_BYTES_MAX)
            }
        }
    }
}

/// The client has violated the protocol (messages are the same as in Redis).
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProtocolError {
    #[error("Protocol error: invalid multibulk length")]
    ArrayLength,
    #[error("Protocol error: invalid bulk length")]
    BulkLength,
    #[error("Protocol error: expected '$', got '{}'", .0.escape_ascii())]
    NotBulk(u8),
    #[error("Protocol error: expected a line end after the string")]
    BulkEnd,
    #[error("Protocol error: too big inline request")]
    InlineLength,
    #[error("Protocol error: unbalanced quotes in request")]
    Quotes,
    /// HTTP, possibly from a browser on behalf of a malicious web page.
    #[error("Protocol error: this is not a web server")]
    Http,
}

/// The next part of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Awaited {
    Start,
    /// The length of an argument, with `left` arguments still missing.
    Header {
        left: usize,
    },
    /// An argument of `len` bytes (still included in `left`).
    Body {
        left: usize,
        len: usize,
    },
}

/// Decodes the commands of a client.
#[derive(Debug)]
pub struct Decoder {
    at: Awaited,
    /// The number of bytes already processed. For an inline command, they are known not to contain
    /// a line break.
    done: usize,
    /// Where each argument is.
    args: Vec<(usize, usize)>,
    /// Of all arguments together.
    bytes: usize,
    /// Why the current command exceeds a limit, until all of it has been skipped.
    oversized: Option<Oversized>,
    /// The name of that command.
    skipped: Option<Bytes>,
}

impl Default for Decoder {
    fn default() -> Self {
        let (at, args) = (Awaited::Start, Vec::new());
        Decoder { at, done: 0, args, bytes: 0, oversized: None, skipped: None }
    }
}

impl Decoder {
    /// Parses the next command and stores its arguments in `args`. After an error, the connection
    /// must be closed.
    #[inline]
    pub fn next(
        &mut self,
        input: &mut BytesMut,
        args: &mut Vec<Bytes>,
    ) -> Result<Decoded, ProtocolError> {
        args.clear();
        loop {
            let advanced = match self.at {
                Awaited::Start if input.first().is_some_and(|&b| b != b'*') => {
                    return self.line(input, args);
                }
                Awaited::Start => self.array(input)?,
                Awaited::Header { left: 0 } => {
                    let decoded = match self.oversized.take() {
                        Some(why) => {
                            args.extend(self.skipped.take());
                            Decoded::Oversized(why)
                        }
                        None => {
                            let command = input.split_to(self.done).freeze();
                            let args_at = self.args.drain(..);
                            args.extend(args_at.map(|(start, end)| command.slice(start..end)));
                            Decoded::Command
                        }
                    };
                    (self.at, self.done, self.bytes) = (Awaited::Start, 0, 0);
                    // Don't keep memory that a single large command has needed.
                    self.args.shrink_to(ARGS_KEPT_MAX);
                    return Ok(decoded);
                }
                Awaited::Header { left } => self.header(input, left)?,
                Awaited::Body { left, len } => self.body(input, left, len)?,
            };
            if !advanced {
                return Ok(Decoded::Incomplete);
            }
        }
    }

    /// Parses the number of arguments (`*3\r\n`), where a negative one counts as 0.
    #[inline]
    fn array(&mut self, input: &mut BytesMut) -> Result<bool, ProtocolError> {
        let Some((count, end)) = length(input, 0, ProtocolError::ArrayLength)? else {
            return Ok(false);
        };
        let count = usize::try_from(count).unwrap_or_default();
        if count > limits::DECLARED_ARGS_MAX {
            return Err(ProtocolError::ArrayLength);
        }
        self.done = end;
        self.at = Awaited::Header { left: count };
        Ok(true)
    }

    /// Parses the length of an argument (`$5\r\n`).
    #[inline]
    fn header(&mut self, input: &mut BytesMut, left: usize) -> Result<bool, ProtocolError> {
        let Some(&kind) = input.get(self.done) else { return Ok(false) };
        if kind != b'$' {
            return Err(ProtocolError::NotBulk(kind));
        }
        let Some((len, end)) = length(input, self.done, ProtocolError::BulkLength)? else {
            return Ok(false);
        };
        let len = usize::try_from(len).map_err(|_| ProtocolError::BulkLength)?;
        if len > limits::DECLARED_BYTES_MAX {
            return Err(ProtocolError::BulkLength);
        }
        self.done = end;
        self.bytes += len;
        self.at = Awaited::Body { left, len };
        if self.oversized.is_some() {
            input.advance(self.done);
            self.done = 0;
        } else if self.args.len() == 1 && left >= limits::ARGS_MAX {
            self.drop_command(Oversized::Arguments(1 + left), input);
        } else if len > limits::VALUE_BYTES_MAX {
            self.drop_command(Oversized::Argument(len), input);
        } else if self.bytes > limits::REQUEST_BYTES_MAX {
            self.drop_command(Oversized::Request, input);
        }
        Ok(true)
    }

    /// Parses an argument, and the line break after it.
    #[inline]
    fn body(
        &mut self,
        input: &mut BytesMut,
        left: usize,
        mut len: usize,
    ) -> Result<bool, ProtocolError> {
        if self.oversized.is_some() {
            let past = len.min(input.len());
            input.advance(past);
            len -= past;
            self.at = Awaited::Body { left, len };
        }
        let start = self.done;
        let end = start + len;
        let Some(line_end) = input.get(end..end + 2) else { return Ok(false) };
        if line_end != b"\r\n" {
            return Err(ProtocolError::BulkEnd);
        }
        self.at = Awaited::Header { left: left - 1 };
        if self.oversized.is_some() {
            input.advance(end + 2);
        } else {
            self.args.push((start, end));
            self.done = end + 2;
        }
        Ok(true)
    }

    /// Skips a command that exceeds a limit, including what was already parsed.
    fn drop_command(&mut self, why: Oversized, input: &mut BytesMut) {
        self.oversized = Some(why);
        let name = self.args.first().filter(|(start, end)| end - start <= HEADER_BYTES_MAX);
        self.skipped = name.map(|&(start, end)| Bytes::copy_from_slice(&input[start..end]));
        self.args.clear();
        input.advance(self.done);
        self.done = 0;
    }

    #[inline]
    fn line(
        &mut self,
        input: &mut BytesMut,
        args: &mut Vec<Bytes>,
    ) -> Result<Decoded, ProtocolError> {
        let unseen = input.get(self.done..).unwrap_or_default();
        let Some(end) = unseen.iter().position(|&b| b == b'\n').map(|at| self.done + at) else {
            self.done = input.len();
            if self.done > limits::INLINE_BYTES_MAX {
                return Err(ProtocolError::InlineLength);
            }
            return Ok(Decoded::Incomplete);
        };
        self.done = 0;
        if end > limits::INLINE_BYTES_MAX {
            return Err(ProtocolError::InlineLength);
        }
        let line = input.split_to(end + 1);
        let line = line.strip_suffix(b"\r\n").or(line.strip_suffix(b"\n")).unwrap_or(&line);
        split(line, args)?;
        // Probably from a browser, on behalf of a web page. If we went on, we might execute commands in
        // the body of the request.
        if args.first().is_some_and(|word| is_http(word)) {
            return Err(ProtocolError::Http);
        }
        Ok(Decoded::Command)
    }
}

fn is_http(word: &[u8]) -> bool {
    word.eq_ignore_ascii_case(b"post") || word.eq_ignore_ascii_case(b"host:")
}

/// Parses a number and returns where it ends, or `None` if the line is incomplete.
#[inline]
fn length(
    input: &[u8],
    start: usize,
    wrong: ProtocolError,
) -> Result<Option<(i64, usize)>, ProtocolError> {
    let line = input.get(start..).unwrap_or_default();
    let line = &line[..line.len().min(HEADER_BYTES_MAX)];
    let Some(end) = line.iter().position(|&b| b == b'\n') else {
        return if line.len() == HEADER_BYTES_MAX { Err(wrong) } else { Ok(None) };
    };
    let digits = line.get(1..end).and_then(|l| l.strip_suffix(b"\r")).ok_or(wrong)?;
    let (sign, digits) = match digits.strip_prefix(b"-") {
        Some(rest) => (-1, rest),
        None => (1, digits),
    };
    if digits.is_empty() || digits.len() > 18 {
        return Err(wrong);
    }
    let add = |n, d: &u8| d.is_ascii_digit().then(|| n * 10 + i64::from(d - b'0'));
    let number = digits.iter().try_fold(0, add).ok_or(wrong)?;
    Ok(Some((sign * number, start + end + 1)))
}

type Words<'a> = Peekable<Iter<'a, u8>>;

/// Splits a line into words.
pub(super) fn split(line: &[u8], words: &mut Vec<Bytes>) -> Result<(), ProtocolError> {
    let mut input = line.iter().peekable();
    loop {
        while input.next_if(|b| b.is_ascii_whitespace() || **b == 0).is_some() {}
        if input.peek().is_none() {
            return Ok(());
        }
        words.push(word(&mut input)?);
    }
}

fn word(input: &mut Words<'_>) -> Result<Bytes, ProtocolError> {
    let mut word = Vec::new();
    while let Some(&byte) = input.next_if(|b| !b.is_ascii_whitespace() && **b != 0) {
        match byte {
            b'"' => double_quoted(input, &mut word)?,
            b'\'' => single_quoted(input, &mut word)?,
            other => {
                word.push(other);
                continue;
            }
        }
        return match input.peek() {
            Some(b) if !b.is_ascii_whitespace() => Err(ProtocolError::Quotes),
            _ => Ok(word.into()),
        };
    }
    Ok(word.into())
}

fn single_quoted(input: &mut Words<'_>, word: &mut Vec<u8>) -> Result<(), ProtocolError> {
    loop {
        match input.next().ok_or(ProtocolError::Quotes)? {
            b'\'' => return Ok(()),
            b'\\' if input.next_if_eq(&&b'\'').is_some() => word.push(b'\''),
            &other => word.push(other),
        }
    }
}

fn double_quoted(input: &mut Words<'_>, word: &mut Vec<u8>) -> Result<(), ProtocolError> {
    loop {
        match input.next().ok_or(ProtocolError::Quotes)? {
            b'"' => return Ok(()),
            b'\\' => word.push(escaped(input)?),
            &other => word.push(other),
        }
    }
}

/// Parses what follows a backslash.
fn escaped(input: &mut Words<'_>) -> Result<u8, ProtocolError> {
    Ok(match input.next().ok_or(ProtocolError::Quotes)? {
        b'n' => b'\n',
        b'r' => b'\r',
        b't' => b'\t',
        b'b' => 0x08,
        b'a' => 0x07,
        b'x' => hex(input).unwrap_or(b'x'),
        &other => other,
    })
}

fn hex(input: &mut Words<'_>) -> Option<u8> {
    let mut ahead = input.clone();
    let mut digit = || ahead.next().and_then(|&b| char::from(b).to_digit(16));
    let value = digit()? * 16 + digit()?;
    *input = ahead;
    u8::try_from(value).ok()
}

/// Connections start with version 2, and clients can switch to version 3 with `HELLO 3`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Version {
    #[default]
    V2,
    V3,
}

impl Version {
    #[must_use]
    #[inline]
    pub fn number(self) -> i64 {
        match self {
            Version::V2 => 2,
            Version::V3 => 3,
        }
    }
}

const SLICES_MAX: usize = 64;

/// Output for a client. Large values are referenced, not copied.
#[derive(Debug, Default)]
pub struct Output {
    /// The output before `tail`.
    pieces: VecDeque<Bytes>,
    /// A buffer for new replies.
    tail: Vec<u8>,
    /// The number of bytes of `tail` that were already sent (always 0 unless `pieces` is empty).
    gone: usize,
    /// The total size.
    len: usize,
}

impl Output {
    #[must_use]
    pub fn len(&self) -> usize {
        self.len
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    #[inline]
    pub fn writer(&mut self, version: Version) -> Writer<'_> {
        Writer { output: self, version }
    }

    /// Sends roughly up to `bytes_max` bytes, and returns true if the socket isn't ready for more.
    /// `sink` may fail with `WouldBlock` or `Interrupted`, which are handled here.
    pub fn write_to(&mut self, sink: &mut impl Write, bytes_max: usize) -> io::Result<bool> {
        let mut written = 0;
        while self.len > 0 && written < bytes_max {
            let result = if self.pieces.is_empty() {
                sink.write(&self.tail[self.gone..])
            } else {
                self.write_pieces(sink)
            };
            match result {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(n) => {
                    self.consume(n);
                    written += n;
                }
                Err(e) if e.kind() == io::ErrorKind::WouldBlock => return Ok(true),
                Err(e) if e.kind() == io::ErrorKind::Interrupted => {}
                Err(e) => return Err(e),
            }
        }
        Ok(false)
    }

    fn write_pieces(&self, sink: &mut impl Write) -> io::Result<usize> {
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let tail = std::iter::once(self.tail.as_slice());
        let parts = self.pieces.iter().map(Bytes::as_ref).chain(tail);
        let mut count = 0;
        for (slice, part) in slices.iter_mut().zip(parts) {
            *slice = IoSlice::new(part);
            count += 1;
        }
        sink.write_vectored(&slices[..count])
    }

    fn consume(&mut self, mut n: usize) {
        self.len -= n;
        while let Some(first) = self.pieces.front_mut() {
            if n < first.len() {
                first.advance(n);
                return;
            }
            n -= first.len();
            self.pieces.pop_front();
        }
        self.gone += n;
        if self.gone == self.tail.len() {
            self.gone = 0;
            self.tail.clear();
            // Don't keep memory that a few large replies have needed.
            self.tail.shrink_to(SHARED_BYTES_MIN);
        }
    }

    #[must_use]
    pub fn into_bytes(mut self) -> Bytes {
        if self.pieces.is_empty() && self.gone == 0 {
            return self.tail.into();
        }
        let mut all = Vec::with_capacity(self.len);
        for piece in self.pieces.drain(..) {
            all.extend_from_slice(&piece);
        }
        all.extend_from_slice(&self.tail[self.gone..]);
        all.into()
    }

    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.tail.extend_from_slice(bytes);
        self.len += bytes.len();
    }

    #[inline]
    fn share(&mut self, bytes: &Bytes) {
        if bytes.len() < SHARED_BYTES_MIN {
            self.raw(bytes);
            return;
        }
        if !self.tail.is_empty() {
            let mut tail = Bytes::from(std::mem::take(&mut self.tail));
            tail.advance(std::mem::take(&mut self.gone));
            self.pieces.push_back(tail);
        }
        self.len += bytes.len();
        self.pieces.push_back(bytes.clone());
    }
}

/// Appends replies, in the right format.
#[derive(Debug)]
pub struct Writer<'a> {
    output: &'a mut Output,
    version: Version,
}

impl Writer<'_> {
    #[must_use]
    pub fn version(&self) -> Version {
        self.version
    }

    /// Appends a reply that is already encoded.
    #[inline]
    pub fn raw(&mut self, bytes: &[u8]) {
        self.output.raw(bytes);
    }

    /// Appends a short message like `OK`.
    pub fn status(&mut self, text: &str) {
        self.line(b'+', text.as_bytes());
    }

    /// Appends an error. It should start with a code in capital letters.
    pub fn error(&mut self, text: &str) {
        self.line(b'-', text.as_bytes());
    }

    pub fn integer(&mut self, value: i64) {
        self.number(b':', value);
    }

    #[inline]
    pub fn string(&mut self, bytes: &[u8]) {
        self.length(b'$', bytes.len());
        self.output.raw(bytes);
        self.output.raw(b"\r\n");
    }

    /// Appends a string without copying it if it's large.
    #[inline]
    pub fn value(&mut self, bytes: &Bytes) {
        self.length(b'$', bytes.len());
        self.output.share(bytes);
        self.output.raw(b"\r\n");
    }

    /// Appends text that `redis-cli` should print as it is.
    pub fn text(&mut self, text: &str) {
        match self.version {
            Version::V2 => self.string(text.as_bytes()),
            Version::V3 => {
                self.length(b'=', text.len() + 4);
                self.output.raw(b"txt:");
                self.output.raw(text.as_bytes());
                self.output.raw(b"\r\n");
            }
        }
    }

    pub fn null(&mut self) {
        self.output.raw(match self.version {
            Version::V2 => b"$-1\r\n".as_slice(),
            Version::V3 => b"_\r\n",
        });
    }

    /// Appends a nil, to tell the client that its transaction wasn't executed.
    pub fn no_list(&mut self) {
        self.output.raw(match self.version {
            Version::V2 => b"*-1\r\n".as_slice(),
            Version::V3 => b"_\r\n",
        });
    }

    /// Starts a list, to be followed by `len` replies.
    pub fn list(&mut self, len: usize) {
        self.length(b'*', len);
    }

    /// Starts a map, to be followed by this many keys and values.
    pub fn map(&mut self, pairs: usize) {
        match self.version {
            Version::V2 => self.length(b'*', pairs * 2),
            Version::V3 => self.length(b'%', pairs),
        }
    }

    /// Starts a set, to be followed by `len` replies.
    pub fn set(&mut self, len: usize) {
        match self.version {
            Version::V2 => self.length(b'*', len),
            Version::V3 => self.length(b'~', len),
        }
    }

    /// Appends a line. We replace line breaks by spaces, since the text may contain
    /// input from clients.
    #[inline]
    fn line(&mut self, kind: u8, text: &[u8]) {
        self.output.raw(&[kind]);
        let start = self.output.tail.len();
        self.output.raw(text);
        for byte in &mut self.output.tail[start..] {
            if matches!(byte, b'\r' | b'\n') {
                *byte = b' ';
            }
        }
        self.output.raw(b"\r\n");
    }

    #[inline]
    fn length(&mut self, kind: u8, len: usize) {
        self.number(kind, i64::try_from(len).unwrap_or(i64::MAX));
    }

    /// Appends a number, a lot faster than `fmt` would.
    #[inline]
    fn number(&mut self, kind: u8, value: i64) {
        let mut line = [0; 24];
        let mut at = line.len() - 2;
        line[at..].copy_from_slice(b"\r\n");
        let mut rest = value.unsigned_abs();
        loop {
            at -= 1;
            line[at] = b'0' + u8::try_from(rest % 10).unwrap_or_default();
            rest /= 10;
            if rest == 0 {
                break;
            }
        }
        if value < 0 {
            at -= 1;
            line[at] = b'-';
        }
        at -= 1;
        line[at] = kind;
        self.output.raw(&line[at..]);
    }
}

/// Appends a command, as a client sends it.
pub fn put_command(words: &[impl AsRef<[u8]>], out: &mut Vec<u8>) {
    // Writing to a vector can't fail.
    let _ = write!(out, "*{}\r\n", words.len());
    for word in words.iter().map(AsRef::as_ref) {
        let _ = write!(out, "${}\r\n", word.len());
        out.extend_from_slice(word);
        out.extend_from_slice(b"\r\n");
    }
}

#[cfg(test)]
mod tests;
