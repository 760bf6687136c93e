//! Writes the replies that change the state of a connection or of the server.

use bytes::Bytes;
use kv_db::command::pattern;
use kv_db::command::remedy::Remedy;
use kv_db::redis::compiles;
use kv_db::redis::reply::{self, MISMATCH, Shape, error_text};
use kv_db::redis::resp::{Output, Version};
use kv_db::redis::script::{Mode, Script};

use crate::answer::Error;
use crate::command::{OpError, OpResult};
use crate::limits;
use crate::server::scan::Cursors;
use crate::server::script_cache::{ScriptCache, Sha};

/// State for writing replies.
pub(crate) struct ReplyContext<'a> {
    pub(crate) output: &'a mut Output,
    pub(crate) version: Version,
    /// The id of the client.
    pub(crate) client: u64,
    pub(crate) cursors: &'a mut Cursors,
    pub(crate) scripts: &'a mut ScriptCache,
    /// A limit on the work for matching keys, see [`pattern::matches`].
    pub(crate) steps: usize,
    /// How many more bytes of scripts may be compiled, while other clients wait.
    pub(crate) compile_bytes: usize,
    pub(crate) watches: &'a mut Watches,
    pub(crate) names: &'a mut Names,
    /// A sentence about why the request has failed.
    pub(crate) cause: Option<&'a str>,
    /// The connection closes after these replies.
    pub(crate) is_closing: bool,
    /// A write of this request may take effect, or the batch has further parts.
    pub(crate) has_other_effects: bool,
    /// Returns whether the client has sent anything after this batch.
    pub(crate) has_input: &'a dyn Fn() -> bool,
}

/// What a client has said about itself. This is all that a transaction can change in a connection.
#[derive(Clone, Debug, Default)]
pub(crate) struct Names {
    pub(crate) client: Bytes,
    pub(crate) library: Bytes,
    pub(crate) library_version: Bytes,
    /// The last `SELECT` was refused. Some clients go on as if it had worked, so they get no keys.
    pub(crate) wants_other_database: bool,
}

/// The conditions of a client's next transaction.
#[derive(Debug, Default)]
pub(crate) struct Watches {
    pub(crate) keys: Vec<Watched>,
    /// The `WATCH` commands that haven't answered `OK`. Programs may ignore that reply, so `EXEC`
    /// fails instead of running unguarded.
    pub(crate) unconfirmed: u64,
    /// A `WATCH` has answered `OK` without watching its keys, so `EXEC` reports a conflict.
    pub(crate) has_missed_keys: bool,
}

/// A watched key as it was at the time of the `WATCH`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Watched {
    pub(crate) key: Bytes,
    /// Tells whether it was written (`watches`), whereas the flag tells whether it has
    /// expired or was flushed.
    pub(crate) token: i64,
    pub(crate) has_existed: bool,
}

impl Watched {
    pub(crate) fn bytes(&self) -> usize {
        128 + self.key.len()
    }
}

impl ReplyContext<'_> {
    pub(crate) fn error(&mut self, error: &Error, is_write: bool) {
        self.refuse(&self.error_text(error, is_write));
    }

    /// Writes an error. go-redis sends a whole pipeline again if its first reply is `TRYAGAIN`, so that
    /// word becomes `BUSY` if a write of this request may take effect, or if further commands follow.
    pub(crate) fn refuse(&mut self, text: &str) {
        let mut writer = self.output.writer(self.version);
        match text.strip_prefix("TRYAGAIN") {
            Some(why) if self.has_other_effects || (self.has_input)() => {
                writer.error(&format!("BUSY{why}"));
            }
            _ => writer.error(text),
        }
    }

    /// Answers a `WATCH` whose request has failed.
    ///
    /// Clients only send `UNWATCH` after an `OK`, so an error would also fail the transaction of the
    /// connection's next user. An outage therefore counts as a conflict, unless the connection is
    /// about to close: a client that reconnects would run its transaction unguarded.
    pub(crate) fn fail_watch(&mut self, error: &Error) {
        let is_outage = match Remedy::of(error) {
            Remedy::Leader(_) | Remedy::Reroute | Remedy::Wait | Remedy::Unknown => true,
            Remedy::BackOff | Remedy::Room | Remedy::Hopeless => false,
        };
        if !is_outage || self.is_closing {
            return self.error(error, /* is_write */ false);
        }

        self.watches.unconfirmed -= 1;
        self.watches.has_missed_keys = true;
        self.output.raw(b"+OK\r\n");
    }

    pub(crate) fn error_text(&self, error: &Error, is_write: bool) -> String {
        match (error, self.cause) {
            (_, None) => error_text(error, is_write),
            // This cause has its own advice.
            (Error::OutOfMemory, Some(cause)) => format!("OOM {error} {cause}"),
            (_, Some(cause)) => format!("{}. {cause}", error_text(error, is_write)),
        }
    }
}

/// How the results of a command become its reply.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Reply {
    Plain(Shape),
    /// Already encoded. The script is forgotten if it doesn't compile.
    Script(Box<(Sha, Script)>),
    /// Already encoded, for a [`Script::command`].
    Computed(Box<Script>),
    /// `OK`, and remembers which keys exist, and their tokens.
    Watch {
        keys: Vec<Bytes>,
    },
    /// A page of keys, and a cursor for the next one. The request asks for one more key, where the
    /// next page will start.
    Page {
        pattern: Option<Bytes>,
        /// The maximum number of keys to examine.
        count: u32,
        /// Where this page starts.
        cursor: u64,
    },
    /// Empty, because no key can match the pattern.
    NoPage,
    /// For a change of the stores that is recorded, but may take long to complete.
    Accepted,
}

impl Reply {
    pub(crate) fn script(&self) -> Option<&Script> {
        match self {
            Reply::Script(call) => Some(&call.1),
            Reply::Computed(command) => Some(command),
            _ => None,
        }
    }
}

impl From<Shape> for Reply {
    fn from(shape: Shape) -> Reply {
        Reply::Plain(shape)
    }
}

/// Writes the reply to a command.
pub(crate) fn write(
    reply: &Reply,
    mut results: impl ExactSizeIterator<Item = OpResult>,
    to: &mut ReplyContext<'_>,
) {
    match reply {
        Reply::Plain(shape) => reply::write(shape, results, &mut to.output.writer(to.version)),
        Reply::Watch { keys } => watch(keys, results, to),
        Reply::NoPage => page(0, &[], to),
        _ => match (reply, results.next()) {
            (_, Some(OpResult::Failed(e))) => {
                to.output.writer(to.version).error(&format!("ERR {e}"));
            }
            (Reply::Script(call), Some(OpResult::Value(Some(reply)))) => script(call, &reply, to),
            (Reply::Accepted, Some(OpResult::Count(_))) => to.output.raw(b"+ACCEPTED\r\n"),
            (Reply::Computed(_), Some(OpResult::Value(Some(reply)))) => to.output.raw(&reply),
            (Reply::Page { pattern, count, cursor }, Some(OpResult::Pairs { mut pairs, more })) => {
                let has_next = more || pairs.len() > *count as usize;
                let next = if has_next { pairs.pop().map(|(key, _)| key) } else { None };
                scan(pattern.as_deref().unwrap_or(b"*"), *cursor, pairs, next, to);
            }
            _ => to.output.writer(to.version).error(MISMATCH),
        },
    }
}

fn script((sha, script): &(Sha, Script), reply: &Bytes, to: &mut ReplyContext<'_>) {
    let mut writer = to.output.writer(to.version);
    let is_load = script.mode == Mode::Compile;
    if is_load && reply.is_empty() {
        to.scripts.confirm(sha);
        return writer.string(sha);
    }

    // A script that runs can return any error, so the text doesn't tell whether it has compiled.
    let mut is_invalid = is_load;
    if !is_load
        && reply.starts_with(b"-")
        && let Some(left) = to.compile_bytes.checked_sub(script.source.len())
    {
        to.compile_bytes = left;
        is_invalid = !compiles(&script.source);
    }

    if is_invalid {
        to.scripts.remove(sha);
    }
    writer.raw(reply);
}

fn watch(keys: &[Bytes], mut results: impl Iterator<Item = OpResult>, to: &mut ReplyContext<'_>) {
    let before = to.watches.keys.len();
    let mut found = || {
        for key in keys {
            let (has_existed, token) = match [(); 2].map(|()| results.next()) {
                [Some(OpResult::Exists(exists)), Some(OpResult::Integer(token))] => (exists, token),
                _ => return Err(MISMATCH.to_owned()),
            };
            to.watches.keys.push(Watched { key: key.clone(), token, has_existed });
        }
        if to.watches.keys.iter().map(Watched::bytes).sum::<usize>() > limits::WATCHED_BYTES_MAX {
            let max = limits::WATCHED_BYTES_MAX;
            return Err(format!("ERR watched keys have more than {max} bytes"));
        }
        Ok(())
    };
    let found = found();
    let mut writer = to.output.writer(to.version);
    match found {
        Ok(()) => {
            to.watches.unconfirmed -= 1;
            writer.raw(b"+OK\r\n");
        }
        Err(why) => {
            to.watches.keys.truncate(before);
            writer.error(&why);
        }
    }
}

/// Writes the keys that match, and a cursor for the key that comes `next`.
fn scan(
    pattern: &[u8],
    cursor: u64,
    pairs: Vec<(Bytes, Bytes)>,
    mut next: Option<Bytes>,
    to: &mut ReplyContext<'_>,
) {
    let mut keys = Vec::new();
    // If earlier commands have taken some of the steps, a retry may have enough.
    let has_all_steps = to.steps == pattern::STEPS_MAX;
    for (at, (key, _)) in pairs.into_iter().enumerate() {
        match pattern::matches(pattern, &key, &mut to.steps) {
            Some(true) => keys.push(key),
            Some(false) => {}
            None if at == 0 && has_all_steps => {
                let why = format!("ERR {}", OpError::PatternTooSlow);
                return to.output.writer(to.version).error(&why);
            }
            // Other clients are waiting, so stop here and leave the rest for the next page.
            None => {
                next = Some(key);
                break;
            }
        }
    }
    page(next.map_or(0, |key| to.cursors.remember(to.client, cursor, &key)), &keys, to);
}

fn page(next: u64, keys: &[Bytes], to: &mut ReplyContext<'_>) {
    let mut writer = to.output.writer(to.version);
    writer.list(2);
    writer.string(next.to_string().as_bytes());
    writer.list(keys.len());
    for key in keys {
        writer.string(key);
    }
}
