//! All commands, and how to execute them.

mod admin;
mod ctl;
mod expiry;
#[cfg(feature = "lua")]
mod interpreter;
mod scripts;
mod sentinel;
mod strings;
mod transactions;

pub(crate) use ctl::HELP as CTL_HELP;
#[cfg(feature = "lua")]
pub(crate) use interpreter::evaluate;

use std::borrow::Cow;

use bytes::Bytes;

use crate::limits;
use crate::resp::{Output, Version, Writer};
use crate::server::batch::{Effect, Pipeline};
use crate::server::connection::{ClientState, Transaction};
use crate::server::event_loop::{DENIED, ServerState};

/// Executes a command, by adding operations to the batch or replying immediately.
#[derive(Clone, Copy, Debug)]
enum Handler {
    /// Needs no connection, so scripts can call it.
    Keys(fn(&mut Pipeline, &[Bytes]) -> Result<(), Failure>),
    Client(fn(&mut Context<'_>, &[Bytes]) -> Result<(), Failure>),
}

#[derive(Debug)]
pub(crate) struct Spec {
    pub(crate) name: &'static str,
    /// The number of arguments including the command name, or if negative, the minimum.
    pub(crate) arity: i64,
    pub(crate) effect: Effect,
    pub(crate) in_transaction: InTransaction,
    /// Where the keys are: the first one, the last one (from the end if negative), and the
    /// step between them.
    pub(crate) keys: (i64, i64, i64),
    pub(crate) group: &'static str,
    pub(crate) summary: &'static str,
    /// Subcommands and their arity, which includes the command name.
    subcommands: &'static [(&'static str, i64)],
    run: Handler,
}

/// The effect of `MULTI` on a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InTransaction {
    Queued,
    /// Executed immediately, outside of the transaction.
    Run,
    Refused,
}

impl Spec {
    fn is_public(&self) -> bool {
        ["auth", "hello", "quit", "reset"].contains(&self.name)
    }

    /// Checks the number of arguments, and the subcommand if there is one.
    fn check(&self, args: &[Bytes]) -> Result<(), Failure> {
        if !takes(self.arity, args) {
            return Err(Failure::arity(self.name));
        }
        let Some(name) = args.get(1).filter(|_| !self.subcommands.is_empty()) else {
            return Ok(());
        };
        match self.subcommands.iter().find(|(known, _)| is(name, known)) {
            Some((_, arity)) if takes(*arity, args) => Ok(()),
            Some((known, _)) => Err(Failure::arity(&format!("{}|{known}", self.name))),
            None => {
                let name = String::from_utf8_lossy(&name[..name.len().min(128)]);
                let command = self.name.to_ascii_uppercase();
                Err(Failure::new(format!("ERR unknown subcommand '{name}'. Try {command} HELP.")))
            }
        }
    }
}

/// Returns true if a command accepts this many arguments, including its name.
fn takes(arity: i64, args: &[Bytes]) -> bool {
    let args = i64::try_from(args.len()).unwrap_or(i64::MAX);
    if arity < 0 { args >= -arity } else { args == arity }
}

/// Finds a command by its name, ignoring case. This is a linear search, so the most common commands
/// should come first.
pub(crate) fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

/// An error for the client. The command isn't executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Failure(pub(crate) Cow<'static, str>);

impl Failure {
    pub(crate) const SYNTAX: Failure = Failure(Cow::Borrowed("ERR syntax error"));
    pub(crate) const NOT_AN_INTEGER: Failure =
        Failure(Cow::Borrowed("ERR value is not an integer or out of range"));

    pub(crate) fn new(text: impl Into<Cow<'static, str>>) -> Failure {
        Failure(text.into())
    }

    fn arity(name: &str) -> Failure {
        Failure(format!("ERR wrong number of arguments for '{name}' command").into())
    }

    /// The same message as in Redis, because some clients rely on it. If Redis has this command but
    /// we don't, it contains the reason instead.
    fn unknown_command(args: &[Bytes]) -> Failure {
        let name = args.first().map_or(&b""[..], |n| &n[..n.len().min(128)]);
        if let Some(failure) = Failure::unsupported(name) {
            return failure;
        }
        let mut begin = String::new();
        for arg in args.iter().skip(1) {
            if begin.len() >= 128 {
                break;
            }
            let room = 128 - begin.len();
            begin.push_str(&format!("'{}' ", String::from_utf8_lossy(&arg[..arg.len().min(room)])));
        }
        let name = String::from_utf8_lossy(name);
        Failure(format!("ERR unknown command '{name}', with args beginning with: {begin}").into())
    }

    fn unsupported(name: &[u8]) -> Option<Failure> {
        let is_among = |names: &str| names.split(' ').any(|other| is(name, other));
        let (_, why) = UNSUPPORTED.iter().find(|(names, _)| is_among(names))?;
        let name = String::from_utf8_lossy(name).to_ascii_uppercase();
        Some(Failure(format!("ERR {name} is not supported: {why}").into()))
    }
}

/// Redis commands that aren't supported, and why.
const UNSUPPORTED: &[(&str, &str)] = &[
    (
        "geoadd geodist geohash geopos geosearch hdel hexists hget hgetall hincrby hincrbyfloat hkeys hlen hmget \
         hmset hrandfield hscan hset hsetnx hstrlen hvals blpop brpop blmove blmpop brpoplpush lindex linsert llen \
         lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim rpop rpoplpush rpush rpushx pfadd pfcount \
         pfmerge sadd scard sdiff sdiffstore sinter sintercard sinterstore sismember smembers smismember smove \
         sort spop srandmember srem sscan sunion sunionstore xack xadd xautoclaim xclaim xdel xgroup xinfo xlen \
         xpending xrange xread xreadgroup xrevrange xtrim bzmpop bzpopmax bzpopmin zadd zcard zcount zdiff zincrby \
         zinter zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex zrangebyscore zrangestore \
         zrank zrem zremrangebyrank zremrangebyscore zrevrange zrevrangebyscore zrevrank zscan zscore zunion \
         zunionstore",
        "values are strings",
    ),
    ("fcall fcall_ro function", "there are no functions; use EVAL"),
    ("digest", "compare values with IFEQ or IFNE"),
    (
        "publish psubscribe pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe unsubscribe",
        "there are no channels",
    ),
    ("bitcount bitfield bitfield_ro bitop bitpos getbit setbit", "there are no bit operations"),
    ("copy rename renamenx", "use GET and SET"),
    ("incrbyfloat lcs msetnx setrange", "use GET and SET, in a script or with WATCH"),
    ("dump migrate restore", "use BACKUP"),
    ("wait waitaof", "writes are on disk on a majority of the stores before they are acknowledged"),
    ("move swapdb", "there is only one database"),
    (
        "cluster readonly readwrite replicaof slaveof",
        "all stores accept all commands; see CTL HELP",
    ),
    ("bgrewriteaof bgsave lastsave save", "writes are on disk before they are acknowledged"),
];

pub(crate) struct Context<'a> {
    pub(crate) session: &'a mut ClientState,
    pub(crate) world: &'a mut ServerState,
    pub(crate) batch: &'a mut Pipeline,
    pub(crate) output: &'a mut Output,
}

impl Context<'_> {
    /// Executes a command, or adds it to the current transaction. Errors are sent to the client.
    pub(crate) fn run(&mut self, spec: Option<&'static Spec>, args: &mut Vec<Bytes>) {
        self.world.counters.commands += 1;
        if self.session.is_denied {
            self.session.closing = true;
            return self.answer(|w| w.raw(DENIED));
        }
        if let Err(failure) = self.execute_or_queue(spec, args) {
            self.fail(&failure);
        }
    }

    /// Returns an error if the command is rejected without being executed.
    fn execute_or_queue(
        &mut self,
        spec: Option<&'static Spec>,
        args: &mut Vec<Bytes>,
    ) -> Result<(), Failure> {
        let spec = spec.ok_or_else(|| Failure::unknown_command(args))?;
        if spec.name == "exec" && args.len() > 1 {
            self.session.transaction = None;
            self.session.watched.clear();
            return Err(Failure::new(
                "EXECABORT Transaction discarded because of: wrong number of arguments for 'exec' command",
            ));
        }
        spec.check(args)?;
        if !self.session.is_authenticated && !spec.is_public() {
            return Err(Failure::new("NOAUTH Authentication required."));
        }
        self.session.last_command = spec.name;
        match (&mut self.session.transaction, spec.in_transaction) {
            (Some(transaction), InTransaction::Queued) => {
                queue(transaction, spec, args)?;
                self.answer(|w| w.raw(b"+QUEUED\r\n"));
            }
            (Some(_), InTransaction::Refused) => {
                return Err(Failure::new("ERR Command not allowed inside a transaction"));
            }
            _ => self.carry_out(spec, args),
        }
        Ok(())
    }

    /// Sends an error to the client, and marks the current transaction (if any) as broken.
    pub(crate) fn fail(&mut self, failure: &Failure) {
        self.session.break_transaction();
        self.answer(|w| w.error(&failure.0));
    }

    /// Executes a command with a valid number of arguments.
    fn carry_out(&mut self, spec: &Spec, args: &[Bytes]) {
        let mark = self.batch.mark();
        if let Err(failure) = self.handle(spec, args) {
            self.batch.go_back(mark);
            self.answer(|w| w.error(&failure.0));
        }
    }

    fn handle(&mut self, spec: &Spec, args: &[Bytes]) -> Result<(), Failure> {
        match spec.run {
            Handler::Keys(run) => run(self.batch, args),
            Handler::Client(run) => run(self, args),
        }
    }

    /// Sends a reply that doesn't need the store, but still has to wait for earlier commands.
    pub(crate) fn answer(&mut self, write: impl FnOnce(&mut Writer<'_>)) {
        if self.batch.is_empty() {
            write(&mut self.output.writer(self.session.version));
        } else {
            self.batch.ready(encoded(self.session.version, write));
        }
    }

    pub(crate) fn ok(&mut self) {
        self.answer(|w| w.raw(b"+OK\r\n"));
    }
}

fn encoded(version: Version, write: impl FnOnce(&mut Writer<'_>)) -> Bytes {
    let mut output = Output::default();
    write(&mut output.writer(version));
    output.into_bytes()
}

fn queue(
    transaction: &mut Transaction,
    spec: &'static Spec,
    args: &mut Vec<Bytes>,
) -> Result<(), Failure> {
    transaction.bytes += args.iter().map(|arg| arg.len() + 16).sum::<usize>();
    if transaction.bytes > limits::REQUEST_BYTES_MAX {
        let max = limits::REQUEST_BYTES_MAX;
        return Err(Failure::new(format!("ERR transaction is larger than {max} bytes")));
    }
    // Copy the arguments, or they would keep the entire input buffer in memory.
    let own: Vec<Bytes> = args.drain(..).map(|arg| Bytes::copy_from_slice(&arg)).collect();
    let allocated = own.iter().map(|arg| arg.len().next_multiple_of(16)).sum::<usize>();
    transaction.args_bytes += allocated + own.capacity() * size_of::<Bytes>();
    transaction.queued.push((spec, own));
    Ok(())
}

fn key(arg: &Bytes) -> Result<Bytes, Failure> {
    if arg.len() > limits::KEY_BYTES_MAX {
        let (len, max) = (arg.len(), limits::KEY_BYTES_MAX);
        return Err(Failure::new(format!("ERR key has {len} bytes, the limit is {max}")));
    }
    Ok(arg.clone())
}

/// Parses an integer as strictly as Redis, i.e. without a plus sign, spaces or leading zeros.
fn integer(arg: &[u8]) -> Result<i64, Failure> {
    let parse = || {
        let text = std::str::from_utf8(arg).ok()?;
        let value: i64 = text.parse().ok()?;
        (value.to_string() == text).then_some(value)
    };
    parse().ok_or(Failure::NOT_AN_INTEGER)
}

fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}

/// Returns the kind of [`Handler`] for an [`Effect`].
macro_rules! handler {
    (Read) => {
        Handler::Keys
    };
    (Write) => {
        Handler::Keys
    };
    ($other:ident) => {
        Handler::Client
    };
}

/// Defines the table of commands. Each row has the name, arity, key positions, how the command can
/// be combined with others, its behavior after `MULTI`, the function to call, the group and
/// description for `COMMAND DOCS`, and any subcommands with their arity.
macro_rules! commands {
    ($($name:ident $arity:literal ($first:literal $last:literal $step:literal)
        $effect:ident $in_transaction:ident $run:path, $group:ident $summary:literal
        $([$($sub:literal $sub_arity:literal),*])?;)*) => {
        /// The most common ones first, then the rest in alphabetical order.
        pub(crate) static COMMANDS: &[Spec] = &[$(Spec {
            name: stringify!($name),
            arity: $arity,
            keys: ($first, $last, $step),
            effect: Effect::$effect,
            in_transaction: InTransaction::$in_transaction,
            run: handler!($effect)($run),
            group: stringify!($group),
            summary: $summary,
            subcommands: &[$($(($sub, $sub_arity)),*)?],
        }),*];
    };
}

commands! {
    get        2 (1  1 1) Read  Queued  strings::get,          string "Returns the value of a key.";
    set       -3 (1  1 1) Write Queued  strings::set,          string
        "Sets the value of a key, optionally under a condition.";
    incr       2 (1  1 1) Write Queued  strings::incr,         string
        "Increments the number stored at a key.";
    mset      -3 (1 -1 2) Write Queued  strings::mset,         string
        "Sets the values of multiple keys atomically.";
    mget      -2 (1 -1 1) Read  Queued  strings::mget,         string "Returns the values of multiple keys.";
    del       -2 (1 -1 1) Write Queued  strings::del,          generic "Deletes one or more keys.";
    exists    -2 (1 -1 1) Read  Queued  strings::exists,       generic
        "Returns the number of given keys that exist.";
    multi      1 (0  0 0) Local Run     transactions::multi,   transactions "Starts a transaction.";
    exec       1 (0  0 0) Alone Run     transactions::exec,    transactions
        "Executes all commands of a transaction.";
    ping      -1 (0  0 0) Local Queued  admin::ping,           connection "Returns PONG, or the given message.";
    append     3 (1  1 1) Write Queued  strings::append,       string "Appends a string to the value of a key.";
    auth      -2 (0  0 0) Local Refused admin::auth,           connection
        "Authenticates the connection.";
    backup    -1 (0  0 0) Alone Refused admin::backup,         server
        "Returns a backup of all data in chunks, and closes the connection.";
    call       2 (0  0 0) Alone Refused transactions::call,    sessions
        "Executes a binary request of the Rust client.";
    client    -2 (0  0 0) Local Queued  admin::client,         connection
        "Shows and changes information about connections."
        ["getname" 2, "help" 2, "id" 2, "info" 2, "list" -2, "no-evict" 3, "no-touch" 3,
         "setinfo" 4, "setname" 3];
    command   -1 (0  0 0) Local Queued  admin::command,        server
        "Returns information about commands."
        ["count" 2, "docs" -2, "help" 2, "info" -2, "list" 2];
    config    -2 (0  0 0) Local Queued  admin::config,         server
        "Returns the server's configuration."
        ["get" -3, "help" 2, "rewrite" 2, "set" -4];
    ctl       -2 (0  0 0) Alone Refused ctl::ctl,              server
        "Shows and manages the stores and regions of the cluster."
        ["get" 3, "help" 2, "invite" 4, "join" 4, "keep" 3, "merge" 3, "regions" -2, "remove" 3,
         "set" 4, "split" 3, "stores" 2, "transfer" 4];
    dbsize     1 (0  0 0) Read  Queued  strings::dbsize,       server "Returns the number of keys.";
    decr       2 (1  1 1) Write Queued  strings::decr,         string
        "Decrements the number stored at a key.";
    decrby     3 (1  1 1) Write Queued  strings::decrby,       string
        "Decrements the number stored at a key by a given amount.";
    delex     -2 (1  1 1) Write Queued  strings::delex,        string
        "Deletes a key, optionally depending on its value.";
    delifeq    3 (1  1 1) Write Queued  strings::delifeq,      string
        "Deletes a key if it has the given value.";
    discard    1 (0  0 0) Local Run     transactions::discard, transactions
        "Discards a transaction.";
    echo       2 (0  0 0) Local Queued  admin::echo,           connection "Returns the given message.";
    eval      -3 (0  0 0) Script Queued scripts::eval,         scripting "Executes a Lua script.";
    eval_ro   -3 (0  0 0) Script Queued scripts::eval_ro,      scripting
        "Executes a Lua script that doesn't write.";
    evalsha   -3 (0  0 0) Script Queued scripts::evalsha,      scripting
        "Executes a Lua script, given its SHA-1.";
    evalsha_ro -3 (0 0 0) Script Queued scripts::evalsha_ro,   scripting
        "Executes a Lua script that doesn't write, given its SHA-1.";
    expire    -3 (1  1 1) Write Queued  expiry::expire,        generic
        "Sets the time to live of a key, in seconds.";
    expireat  -3 (1  1 1) Write Queued  expiry::expireat,      generic
        "Sets the expiry time of a key, in seconds since 1970.";
    expiretime 2 (1  1 1) Read  Queued  expiry::expiretime,    generic
        "Returns the expiry time of a key, in seconds since 1970.";
    flushall  -1 (0  0 0) Write Queued  strings::flush,        server "Deletes all keys.";
    flushdb   -1 (0  0 0) Write Queued  strings::flush,        server "Deletes all keys.";
    getdel     2 (1  1 1) Write Queued  strings::getdel,       string
        "Returns the value of a key and deletes it.";
    getex     -2 (1  1 1) Write Queued  strings::getex,        string
        "Returns the value of a key, and optionally changes its expiry.";
    getrange   4 (1  1 1) Read  Queued  strings::getrange,     string "Returns part of a value.";
    getset     3 (1  1 1) Write Queued  strings::getset,       string
        "Sets the value of a key and returns its previous value.";
    hello     -1 (0  0 0) Alone Refused admin::hello,          connection
        "Selects the protocol version.";
    incrby     3 (1  1 1) Write Queued  strings::incrby,       string
        "Increments the number stored at a key by a given amount.";
    info      -1 (0  0 0) Local Queued  admin::info,           server "Returns information and statistics about the store.";
    keys       2 (0  0 0) Scan  Queued  strings::keys,         generic
        "Returns all keys that match a pattern.";
    once      -4 (0  0 0) Alone Refused transactions::once,    sessions
        "Executes a command unless its session has already done so.";
    persist    2 (1  1 1) Write Queued  expiry::persist,       generic
        "Removes the expiry of a key.";
    pexpire   -3 (1  1 1) Write Queued  expiry::pexpire,       generic
        "Sets the time to live of a key, in milliseconds.";
    pexpireat -3 (1  1 1) Write Queued  expiry::pexpireat,     generic
        "Sets the expiry time of a key, in milliseconds since 1970.";
    pexpiretime 2 (1 1 1) Read  Queued  expiry::pexpiretime,   generic
        "Returns the expiry time of a key, in milliseconds since 1970.";
    psetex     4 (1  1 1) Write Queued  expiry::psetex,        string
        "Sets the value and the time to live of a key, in milliseconds.";
    pttl       2 (1  1 1) Read  Queued  expiry::pttl,          generic
        "Returns the remaining time to live of a key, in milliseconds.";
    quit      -1 (0  0 0) Alone Run     admin::quit,           connection "Closes the connection.";
    reset      1 (0  0 0) Alone Run     admin::reset,          connection
        "Resets the state of the connection.";
    role       1 (0  0 0) Local Queued  sentinel::role,        server
        "Returns the role of the store, which is always master.";
    scan      -2 (0  0 0) Scan  Queued  strings::scan,         generic
        "Iterates over all keys.";
    script    -2 (0  0 0) Alone Queued  scripts::script,       scripting
        "Manages the store's cache of scripts."
        ["exists" -3, "flush" -2, "help" 2, "kill" 2, "load" 3];
    select     2 (0  0 0) Local Queued  admin::select,         connection
        "Selects a database, of which there is only 0.";
    sentinel  -2 (0  0 0) Local Queued  sentinel::sentinel,    server
        "Returns the address that clients should connect to."
        ["get-master-addr-by-name" 3, "help" 2, "master" 3, "masters" 2, "replicas" 3,
         "sentinels" 3, "slaves" 3];
    session    1 (0  0 0) Alone Refused transactions::session, sessions
        "Opens a session for executing commands exactly once.";
    setex      4 (1  1 1) Write Queued  expiry::setex,         string
        "Sets the value and the time to live of a key, in seconds.";
    setnx      3 (1  1 1) Write Queued  strings::setnx,        string
        "Sets the value of a key if it doesn't exist.";
    strlen     2 (1  1 1) Read  Queued  strings::strlen,       string "Returns the length of a value.";
    time       1 (0  0 0) Local Queued  admin::time,           server
        "Returns the server's time.";
    touch     -2 (1 -1 1) Read  Queued  strings::exists,       generic
        "Returns the number of given keys that exist.";
    ttl        2 (1  1 1) Read  Queued  expiry::ttl,           generic
        "Returns the remaining time to live of a key, in seconds.";
    type       2 (1  1 1) Read  Queued  strings::kind,         generic
        "Returns the type of a value, which is always string.";
    unlink    -2 (1 -1 1) Write Queued  strings::del,          generic "Deletes one or more keys.";
    unwatch    1 (0  0 0) Local Queued  transactions::unwatch, transactions
        "Forgets all watched keys.";
    watch     -2 (1 -1 1) Alone Run     transactions::watch,   transactions
        "Executes the next transaction only if the given keys remain unchanged.";
}
