//! What commands can see and change: the state of their client, and that of the server.

use std::net::SocketAddr;
use std::os::fd::RawFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use bytes::Bytes;
use kv_db::redis::resp::Version;
use kv_db::redis::table::{ClientCommand, Effect, Handler, InTransaction, Spec};
use raftstore::rate_limit::RateLimit;

use crate::server::backup::{Backups, Extent};
use crate::server::connection::Connection;
use crate::server::failover::Failover;
use crate::server::pipeline::{Next, Work};
use crate::server::replies::{Names, Watches};
use crate::server::scan::Cursors;
use crate::server::script_cache::ScriptCache;
use crate::server::{Backend, ClientLoad, RedisOptions};

/// The reply to each command of another account, if there is no password.
pub(crate) const DENIED: &[u8] = b"-DENIED this store has no password, so it serves only its own account and root. \
    Start it with --password-file, or with --no-password if everyone who can reach it may read and write\r\n";

const HELD_BYTES_PLENTY: usize = 512 << 20;

/// The last line for `raftkv ctl remove`, which can't tell a store that has left from a crash.
pub(crate) const REMOVED: &str = "ERR this store has been removed from the cluster";

/// The part of a connection that commands can see.
#[derive(Debug)]
pub(crate) struct ClientState {
    /// Unique until the server is restarted.
    pub(crate) id: u64,
    pub(crate) peer: SocketAddr,
    /// This end of the connection.
    pub(crate) local: SocketAddr,
    /// The host that the client has asked for in its TLS handshake.
    pub(crate) server_name: Option<Box<str>>,
    pub(crate) since: Instant,
    pub(crate) active: Instant,
    pub(crate) last_command: &'static str,
    pub(crate) last_subcommand: Option<&'static str>,
    pub(crate) fd: RawFd,
    pub(crate) buffers: Buffers,
    pub(crate) version: Version,
    pub(crate) names: Names,
    pub(crate) transaction: Option<Transaction>,
    pub(crate) watches: Watches,
    /// True if the client has authenticated, or if no password is required.
    pub(crate) is_authenticated: bool,
    /// True if the client needs a password but none is set.
    pub(crate) is_denied: bool,
    /// True once such a client has asked for something. Until then, it may only be checking the port.
    pub(crate) is_rejected: bool,
    /// Close the connection once all replies have been sent.
    pub(crate) closing: bool,
    /// The client has asked for a backup.
    pub(crate) wants_backup: Option<Extent>,
}

/// The bytes that a connection held at the end of its last turn.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Buffers {
    pub(crate) input: usize,
    pub(crate) input_free: usize,
    /// Of the commands that have been read, but not answered.
    pub(crate) args: usize,
    pub(crate) output: usize,
    pub(crate) total: usize,
}

#[derive(Debug, Default)]
pub(crate) struct Transaction {
    pub(crate) queued: Vec<(&'static Spec, Vec<Bytes>)>,
    /// Roughly the size of the request.
    pub(crate) bytes: usize,
    /// The memory of the arguments. For short commands, that's several times as much.
    pub(crate) args_bytes: usize,
    /// A command of the transaction was invalid, so `EXEC` will fail.
    pub(crate) is_broken: bool,
}

impl Transaction {
    pub(crate) fn held_bytes(&self) -> usize {
        self.args_bytes + self.queued.capacity() * size_of::<(&Spec, Vec<Bytes>)>()
    }

    /// Returns whether its commands only read and write the keys that they name.
    pub(crate) fn is_plain(&self) -> bool {
        self.queued.iter().all(|(spec, _)| matches!(spec.run, Handler::Keys(_)) && spec.keys.0 > 0)
    }
}

impl ClientState {
    pub(crate) fn new(id: u64, [peer, local]: [SocketAddr; 2], now: Instant) -> ClientState {
        ClientState {
            id,
            peer,
            local,
            server_name: None,
            since: now,
            active: now,
            last_command: "NULL",
            last_subcommand: None,
            fd: -1,
            buffers: Buffers::default(),
            version: Version::V2,
            names: Names::default(),
            transaction: None,
            watches: Watches::default(),
            is_authenticated: false,
            is_denied: false,
            is_rejected: false,
            closing: false,
            wants_backup: None,
        }
    }

    /// Resets all settings of the client.
    pub(crate) fn reset(&mut self) {
        self.version = Version::V2;
        self.names.client = Bytes::new();
        self.names.wants_other_database = false;
        self.transaction = None;
        self.watches = Watches::default();
    }

    /// Notes a command before anything can refuse it.
    #[inline]
    pub(crate) fn expect(&mut self, spec: Option<&Spec>) {
        let is_watch =
            spec.is_some_and(|it| matches!(it.run, Handler::Client(ClientCommand::Watch)));
        self.watches.unconfirmed += u64::from(is_watch);
    }

    /// Returns what a command of this many bytes would add to a batch.
    #[inline]
    pub(crate) fn demand<'a>(
        &'a self,
        spec: Option<&'a Spec>,
        args: &'a [Bytes],
        bytes: usize,
    ) -> Next<'a> {
        let local = Next { effect: Effect::Local, args: args.len(), bytes, work: Work::None };
        let Some(spec) = spec else { return local };
        match &self.transaction {
            Some(_) if spec.in_transaction == InTransaction::Queued => local,
            Some(it) if spec.name == "exec" && self.watches.keys.is_empty() && it.is_plain() => {
                Next {
                    effect: Effect::Write,
                    args: it.queued.iter().map(|(_, args)| args.len()).sum(),
                    bytes: it.bytes,
                    work: Work::Transaction(&it.queued),
                }
            }
            _ => {
                Next { effect: spec.effect_in_pipeline(), work: Work::Command(spec, args), ..local }
            }
        }
    }

    /// A command was invalid, so any open transaction can no longer be executed.
    pub(crate) fn break_transaction(&mut self) {
        if let Some(transaction) = &mut self.transaction {
            transaction.is_broken = true;
        }
    }

    pub(crate) fn describe(&self, now: Instant) -> String {
        let seconds = |since: Instant| now.saturating_duration_since(since).as_secs();
        let multi = self.transaction.as_ref().map_or(-1, |t| t.queued.len() as i64);
        let queued = self.transaction.as_ref().map_or(0, Transaction::held_bytes);
        let subcommand = self.last_subcommand.map(|name| format!("|{name}")).unwrap_or_default();
        let Buffers { input, input_free, args, output, total } = self.buffers;
        let total = total + size_of::<Connection>();
        let events = if output > 0 { "rw" } else { "r" };

        format!(
            "id={} addr={} laddr={} fd={} name={} age={} idle={} flags={} db=0 sub=0 psub=0 ssub=0 \
             multi={multi} qbuf={input} qbuf-free={input_free} argv-mem={args} multi-mem={queued} \
             obl={output} oll=0 omem={output} tot-mem={total} events={events} cmd={}{subcommand} \
             user=default redir=-1 lib-name={} lib-ver={} resp={}",
            self.id,
            self.peer,
            self.local,
            self.fd,
            self.names.client.escape_ascii(),
            seconds(self.since),
            seconds(self.active),
            if self.transaction.is_some() { "x" } else { "N" },
            self.last_command,
            self.names.library.escape_ascii(),
            self.names.library_version.escape_ascii(),
            self.version.number(),
        )
    }
}

pub(crate) struct ServerState {
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) options: RedisOptions,
    pub(crate) address: SocketAddr,
    pub(crate) started: Instant,
    /// Random, so that tools can notice a restart.
    pub(crate) run_id: u128,
    /// As of the last wakeup.
    pub(crate) now: Instant,
    pub(crate) cursors: Cursors,
    pub(crate) scripts: ScriptCache,
    pub(crate) counters: ClientCounters,
    pub(crate) backups: Backups,
    pub(crate) failover: Failover,
    /// All connections, except for the one whose commands are being executed.
    pub(crate) connections: Vec<Option<Box<Connection>>>,
    /// The number of clients, without those that are denied.
    pub(crate) connected: usize,
    /// For the warning about those.
    pub(crate) denials: RateLimit,
    /// Memory for the input, commands and replies of all clients.
    pub(crate) client_bytes: usize,
    /// The buffer into which all connections decrypt their input.
    pub(crate) plaintext: Vec<u8>,
    /// Shows these numbers to other threads.
    pub(crate) load: Arc<ClientLoad>,
}

/// For `INFO`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ClientCounters {
    pub(crate) accepted: u64,
    pub(crate) rejected: u64,
    pub(crate) commands: u64,
    /// The number of requests sent to the store. This is lower than the number of commands, since a
    /// request can contain several of them.
    pub(crate) requests: u64,
    pub(crate) failed: u64,
    pub(crate) protocol_errors: u64,
    pub(crate) bytes_in: u64,
    pub(crate) bytes_out: u64,
    pub(crate) wakeups: u64,
}

impl ServerState {
    pub(crate) fn client_bytes_max(&self) -> usize {
        usize::try_from(self.options.memory_max / 4).unwrap_or(usize::MAX)
    }

    /// Returns whether all connections together hold half of their limit, or [`HELD_BYTES_PLENTY`].
    pub(crate) fn is_memory_scarce(&self) -> bool {
        self.client_bytes > HELD_BYTES_PLENTY.min(self.client_bytes_max() / 2)
    }

    pub(crate) fn publish_load(&self) {
        self.load.connected.store(self.connected, Ordering::Relaxed);
        self.load.bytes.store(self.client_bytes, Ordering::Relaxed);
    }

    pub(crate) fn new(
        backend: Arc<dyn Backend>,
        options: RedisOptions,
        address: SocketAddr,
    ) -> ServerState {
        let now = Instant::now();
        ServerState {
            backend,
            options,
            address,
            started: now,
            run_id: fastrand::u128(..),
            now,
            cursors: Cursors::new(),
            scripts: ScriptCache::default(),
            counters: ClientCounters::default(),
            failover: Failover::default(),
            backups: Backups::default(),
            connections: Vec::new(),
            connected: 0,
            denials: RateLimit::default(),
            client_bytes: 0,
            plaintext: Vec::new(),
            load: Arc::default(),
        }
    }
}
