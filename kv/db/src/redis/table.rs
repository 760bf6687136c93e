//! All commands: their arguments, how they combine, and what executes them.

use bytes::Bytes;

use crate::command::Op;
use crate::redis::arguments::{Failure, integer, is};
use crate::redis::reply::Shape;
use crate::redis::{expiry, strings};

/// Adds the operations of a command to a list, and returns how their results become its reply.
pub type Translate = fn(&mut Vec<Op>, &[Bytes]) -> Result<Shape, Failure>;

#[derive(Clone, Copy, Debug)]
pub enum Handler {
    /// Needs no connection, so scripts and sessions can call it.
    Keys(Translate),
    Computed(Computed),
    Client(ClientCommand),
}

/// A command that computes its writes from values, for which the log has no operation. It runs like
/// a script, and scripts can call it.
#[derive(Clone, Copy, Debug)]
pub enum Computed {
    Copy,
    Incrbyfloat,
    Rename,
    Renamenx,
    Setrange,
}

/// A command that the server executes, because it needs the state of a connection or of the server.
#[derive(Clone, Copy, Debug)]
pub enum ClientCommand {
    Auth,
    Backup,
    Call,
    Client,
    Command,
    Config,
    Ctl,
    Discard,
    Echo,
    Eval,
    EvalRo,
    Evalsha,
    EvalshaRo,
    Exec,
    Hello,
    Info,
    Keys,
    Multi,
    Once,
    Ping,
    Quit,
    Reset,
    Role,
    Scan,
    Script,
    Select,
    Sentinel,
    Session,
    Time,
    Unwatch,
    Watch,
}

/// Decides which commands can be combined.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    Local,
    Read,
    Scan,
    Write,
    /// Together with other scripts, and in a long pipeline also with plain commands.
    Script,
    /// Not together with any other command.
    Alone,
}

#[derive(Debug)]
pub struct Spec {
    pub name: &'static str,
    /// The number of arguments including the command name, or if negative, the minimum.
    pub arity: i64,
    pub effect: Effect,
    pub in_transaction: InTransaction,
    /// Where the keys are: the first one, the last one (from the end if negative), and the
    /// step between them.
    pub keys: (i64, i64, i64),
    pub group: &'static str,
    pub summary: &'static str,
    /// Subcommands and their arity, which includes the command name.
    pub subcommands: &'static [(&'static str, i64)],
    pub run: Handler,
}

/// The effect of `MULTI` on a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InTransaction {
    Queued,
    /// Executed immediately, outside of the transaction.
    Run,
    Refused,
}

impl Spec {
    #[must_use]
    pub fn is_public(&self) -> bool {
        ["auth", "hello", "quit", "reset"].contains(&self.name)
    }

    /// Returns whether scripts can call it. They can't use ranges, which a commit couldn't check.
    #[must_use]
    pub fn is_for_scripts(&self) -> bool {
        use ClientCommand::{Echo, Ping, Select, Time};
        match self.run {
            Handler::Keys(_) | Handler::Computed(_) => self.keys.0 > 0,
            Handler::Client(command) => matches!(command, Echo | Ping | Select | Time),
        }
    }

    /// Returns whether it reads or writes keys, even if it names none.
    #[must_use]
    pub fn uses_keys(&self) -> bool {
        use ClientCommand::{Call, Keys, Once, Scan, Watch};
        match self.run {
            Handler::Keys(_) | Handler::Computed(_) => true,
            Handler::Client(command) => {
                self.effect == Effect::Script
                    || matches!(command, Call | Keys | Once | Scan | Watch)
            }
        }
    }

    /// Returns the keys among the arguments, or `None` if they aren't all there.
    #[must_use]
    pub fn keys_in<'a>(&self, args: &'a [Bytes]) -> Option<Vec<&'a Bytes>> {
        let (first, last, step) = match self.keys {
            _ if self.effect == Effect::Script => {
                (3, integer(args.get(2)?).ok()?.checked_add(2)?, 1)
            }
            (0, ..) => return Some(Vec::new()),
            (first, last @ ..0, step) => (first, args.len() as i64 + last, step),
            keys => keys,
        };
        let keys = args.get(first as usize..=usize::try_from(last).ok()?)?;
        Some(keys.iter().step_by(step as usize).collect())
    }

    /// Returns how the command combines with others in a pipeline. A command without keys concerns
    /// all of them, so its request would lock every region if it had a write.
    #[inline]
    #[must_use]
    pub fn effect_in_pipeline(&self) -> Effect {
        match (self.effect, self.keys) {
            (Effect::Read, (0, ..)) => Effect::Scan,
            (Effect::Write, (0, ..)) => Effect::Alone,
            _ if matches!(self.run, Handler::Computed(_)) => Effect::Script,
            (effect, _) => effect,
        }
    }

    /// Checks the number of arguments, and returns the subcommand if there is one.
    #[inline]
    pub fn check(&self, args: &[Bytes]) -> Result<Option<&'static str>, Failure> {
        if !takes(self.arity, args) {
            return Err(Failure::arity(self.name));
        }
        let Some(name) = args.get(1).filter(|_| !self.subcommands.is_empty()) else {
            return Ok(None);
        };
        match self.subcommands.iter().find(|(known, _)| is(name, known)) {
            Some((known, arity)) if takes(*arity, args) => Ok(Some(known)),
            Some((known, _)) => Err(Failure::arity(&format!("{}|{known}", self.name))),
            None => Err(Failure::unsupported(args).unwrap_or_else(|| {
                let name = String::from_utf8_lossy(&name[..name.len().min(128)]);
                let command = self.name.to_ascii_uppercase();
                Failure::new(format!("ERR unknown subcommand '{name}'. Try {command} HELP."))
            })),
        }
    }
}

/// Returns true if a command accepts this many arguments, including its name.
#[inline]
fn takes(arity: i64, args: &[Bytes]) -> bool {
    let args = i64::try_from(args.len()).unwrap_or(i64::MAX);
    if arity < 0 { args >= -arity } else { args == arity }
}

/// Finds a command by its name, ignoring case. This is a linear search, so the most common commands
/// should come first.
#[must_use]
#[inline]
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    COMMANDS.iter().find(|spec| spec.name.as_bytes().eq_ignore_ascii_case(name))
}

macro_rules! handler {
    (Keys $translate:path) => {
        Handler::Keys($translate)
    };
    (Computed $command:ident) => {
        Handler::Computed(Computed::$command)
    };
    (Client $command:ident) => {
        Handler::Client(ClientCommand::$command)
    };
}

/// Defines the table of commands. Each row has the name, arity, key positions, how the command can
/// be combined with others, its behavior after `MULTI`, its handler, the group and
/// description for `COMMAND DOCS`, and any subcommands with their arity.
macro_rules! commands {
    ($($name:ident $arity:literal ($first:literal $last:literal $step:literal)
        $effect:ident $in_transaction:ident $kind:ident($($run:ident)::+), $group:ident $summary:literal
        $([$($sub:literal $sub_arity:literal),*])?;)*) => {
        /// The most common ones first, then the rest in alphabetical order.
        pub static COMMANDS: &[Spec] = &[$(Spec {
            name: stringify!($name),
            arity: $arity,
            keys: ($first, $last, $step),
            effect: Effect::$effect,
            in_transaction: InTransaction::$in_transaction,
            run: handler!($kind $($run)::+),
            group: stringify!($group),
            summary: $summary,
            subcommands: &[$($(($sub, $sub_arity)),*)?],
        }),*];
    };
}

commands! {
    get        2 (1  1 1) Read  Queued  Keys(strings::get),        string "Returns the value of a key.";
    set       -3 (1  1 1) Write Queued  Keys(strings::set),        string
        "Sets the value of a key, optionally under a condition.";
    incr       2 (1  1 1) Write Queued  Keys(strings::incr),       string
        "Increments the number stored at a key.";
    mset      -3 (1 -1 2) Write Queued  Keys(strings::mset),       string
        "Sets the values of multiple keys atomically.";
    mget      -2 (1 -1 1) Read  Queued  Keys(strings::mget),       string "Returns the values of multiple keys.";
    del       -2 (1 -1 1) Write Queued  Keys(strings::del),        generic "Deletes one or more keys.";
    exists    -2 (1 -1 1) Read  Queued  Keys(strings::exists),     generic
        "Returns the number of given keys that exist.";
    multi      1 (0  0 0) Local Run     Client(Multi),             transactions "Starts a transaction.";
    exec       1 (0  0 0) Alone Run     Client(Exec),              transactions
        "Executes all commands of a transaction.";
    ping      -1 (0  0 0) Local Queued  Client(Ping),              connection "Returns PONG, or the given message.";
    append     3 (1  1 1) Write Queued  Keys(strings::append),     string "Appends a string to the value of a key.";
    auth      -2 (0  0 0) Local Refused Client(Auth),              connection
        "Authenticates the connection.";
    backup    -1 (0  0 0) Alone Refused Client(Backup),            server
        "Returns a backup of all data in chunks, and closes the connection.";
    call       2 (0  0 0) Alone Refused Client(Call),              sessions
        "Executes a binary request of the Rust client.";
    client    -2 (0  0 0) Local Queued  Client(Client),            connection
        "Shows and changes information about connections."
        ["getname" 2, "help" 2, "id" 2, "info" 2, "list" -2, "no-evict" 3, "no-touch" 3,
         "setinfo" 4, "setname" 3];
    command   -1 (0  0 0) Local Queued  Client(Command),           server
        "Returns information about commands."
        ["count" 2, "docs" -2, "getkeys" -3, "help" 2, "info" -2, "list" -2];
    config    -2 (0  0 0) Local Queued  Client(Config),            server
        "Returns the server's configuration."
        ["get" -3, "help" 2, "rewrite" 2, "set" -4];
    copy      -3 (1  2 1) Write Queued  Computed(Copy),            generic
        "Copies the value and the expiry of a key to another.";
    ctl       -2 (0  0 0) Alone Refused Client(Ctl),               server
        "Shows and manages the stores and regions of the cluster."
        ["get" 3, "help" 2, "invite" 4, "join" 4, "keep" 3, "merge" 3, "regions" -2, "remove" 3,
         "repair" -2, "set" 4, "split" 3, "stores" 2, "transfer" 4];
    dbsize     1 (0  0 0) Read  Queued  Keys(strings::dbsize),     server "Returns the number of keys.";
    decr       2 (1  1 1) Write Queued  Keys(strings::decr),       string
        "Decrements the number stored at a key.";
    decrby     3 (1  1 1) Write Queued  Keys(strings::decrby),     string
        "Decrements the number stored at a key by a given amount.";
    delex     -2 (1  1 1) Write Queued  Keys(strings::delex),      string
        "Deletes a key, optionally depending on its value.";
    delifeq    3 (1  1 1) Write Queued  Keys(strings::delifeq),    string
        "Deletes a key if it has the given value.";
    discard    1 (0  0 0) Local Run     Client(Discard),           transactions
        "Discards a transaction.";
    echo       2 (0  0 0) Local Queued  Client(Echo),              connection "Returns the given message.";
    eval      -3 (0  0 0) Script Queued Client(Eval),              scripting "Executes a Lua script.";
    eval_ro   -3 (0  0 0) Script Queued Client(EvalRo),            scripting
        "Executes a Lua script that doesn't write.";
    evalsha   -3 (0  0 0) Script Queued Client(Evalsha),           scripting
        "Executes a Lua script, given its SHA-1.";
    evalsha_ro -3 (0 0 0) Script Queued Client(EvalshaRo),         scripting
        "Executes a Lua script that doesn't write, given its SHA-1.";
    expire    -3 (1  1 1) Write Queued  Keys(expiry::expire),      generic
        "Sets the time to live of a key, in seconds.";
    expireat  -3 (1  1 1) Write Queued  Keys(expiry::expireat),    generic
        "Sets the expiry time of a key, in seconds since 1970.";
    expiretime 2 (1  1 1) Read  Queued  Keys(expiry::expiretime),  generic
        "Returns the expiry time of a key, in seconds since 1970.";
    flushall  -1 (0  0 0) Write Queued  Keys(strings::flush),      server "Deletes all keys.";
    flushdb   -1 (0  0 0) Write Queued  Keys(strings::flush),      server "Deletes all keys.";
    getdel     2 (1  1 1) Write Queued  Keys(strings::getdel),     string
        "Returns the value of a key and deletes it.";
    getex     -2 (1  1 1) Write Queued  Keys(strings::getex),      string
        "Returns the value of a key, and optionally changes its expiry.";
    getrange   4 (1  1 1) Read  Queued  Keys(strings::getrange),   string "Returns part of a value.";
    getset     3 (1  1 1) Write Queued  Keys(strings::getset),     string
        "Sets the value of a key and returns its previous value.";
    hello     -1 (0  0 0) Alone Refused Client(Hello),             connection
        "Selects the protocol version.";
    incrby     3 (1  1 1) Write Queued  Keys(strings::incrby),     string
        "Increments the number stored at a key by a given amount.";
    incrbyfloat 3 (1 1 1) Write Queued  Computed(Incrbyfloat),     string
        "Adds a floating-point number to the one stored at a key.";
    info      -1 (0  0 0) Local Queued  Client(Info),              server "Returns information and statistics about the store.";
    keys       2 (0  0 0) Scan  Queued  Client(Keys),              generic
        "Returns all keys that match a pattern.";
    msetnx    -3 (1 -1 2) Write Queued  Keys(strings::msetnx),     string
        "Sets the values of multiple keys if none of them exists.";
    once      -4 (0  0 0) Alone Refused Client(Once),              sessions
        "Executes a command unless its session has already done so.";
    persist    2 (1  1 1) Write Queued  Keys(expiry::persist),     generic
        "Removes the expiry of a key.";
    pexpire   -3 (1  1 1) Write Queued  Keys(expiry::pexpire),     generic
        "Sets the time to live of a key, in milliseconds.";
    pexpireat -3 (1  1 1) Write Queued  Keys(expiry::pexpireat),   generic
        "Sets the expiry time of a key, in milliseconds since 1970.";
    pexpiretime 2 (1 1 1) Read  Queued  Keys(expiry::pexpiretime), generic
        "Returns the expiry time of a key, in milliseconds since 1970.";
    psetex     4 (1  1 1) Write Queued  Keys(expiry::psetex),      string
        "Sets the value and the time to live of a key, in milliseconds.";
    pttl       2 (1  1 1) Read  Queued  Keys(expiry::pttl),        generic
        "Returns the remaining time to live of a key, in milliseconds.";
    quit      -1 (0  0 0) Alone Run     Client(Quit),              connection "Closes the connection.";
    readonly   1 (0  0 0) Local Queued  Client(Select),            cluster
        "Has no effect, since every store serves reads.";
    readwrite  1 (0  0 0) Local Queued  Client(Select),            cluster
        "Has no effect, since every store accepts writes.";
    rename     3 (1  2 1) Write Queued  Computed(Rename),          generic
        "Moves the value and the expiry of a key to another.";
    renamenx   3 (1  2 1) Write Queued  Computed(Renamenx),        generic
        "Renames a key if the new name is free.";
    reset      1 (0  0 0) Alone Run     Client(Reset),             connection
        "Resets the state of the connection.";
    role       1 (0  0 0) Local Queued  Client(Role),              server
        "Returns the role of the store, which is always master.";
    scan      -2 (0  0 0) Scan  Queued  Client(Scan),              generic
        "Iterates over all keys.";
    script    -2 (0  0 0) Alone Queued  Client(Script),            scripting
        "Manages the store's cache of scripts."
        ["exists" -3, "flush" -2, "help" 2, "kill" 2, "load" 3];
    select     2 (0  0 0) Local Queued  Client(Select),            connection
        "Selects a database, of which there is only 0.";
    sentinel  -2 (0  0 0) Local Queued  Client(Sentinel),          server
        "Returns the address that clients should connect to."
        ["get-master-addr-by-name" 3, "help" 2, "master" 3, "masters" 2, "replicas" 3,
         "sentinels" 3, "slaves" 3];
    session    1 (0  0 0) Alone Refused Client(Session),           sessions
        "Opens a session for executing commands exactly once.";
    setex      4 (1  1 1) Write Queued  Keys(expiry::setex),       string
        "Sets the value and the time to live of a key, in seconds.";
    setnx      3 (1  1 1) Write Queued  Keys(strings::setnx),      string
        "Sets the value of a key if it doesn't exist.";
    setrange   4 (1  1 1) Write Queued  Computed(Setrange),        string "Replaces part of a value.";
    strlen     2 (1  1 1) Read  Queued  Keys(strings::strlen),     string "Returns the length of a value.";
    time       1 (0  0 0) Local Queued  Client(Time),              server
        "Returns the server's time.";
    touch     -2 (1 -1 1) Read  Queued  Keys(strings::exists),     generic
        "Returns the number of given keys that exist.";
    ttl        2 (1  1 1) Read  Queued  Keys(expiry::ttl),         generic
        "Returns the remaining time to live of a key, in seconds.";
    type       2 (1  1 1) Read  Queued  Keys(strings::kind),       generic
        "Returns the type of a value, which is always string.";
    unlink    -2 (1 -1 1) Write Queued  Keys(strings::del),        generic "Deletes one or more keys.";
    unwatch    1 (0  0 0) Local Queued  Client(Unwatch),           transactions
        "Forgets all watched keys.";
    watch     -2 (1 -1 1) Alone Run     Client(Watch),             transactions
        "Executes the next transaction only if the given keys remain unchanged.";
}
