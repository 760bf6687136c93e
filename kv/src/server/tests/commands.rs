//! The replies of all commands. To make them easier to read, a space stands for a line break and
//! `~` for an actual space.

use std::collections::BTreeSet;

use kv_db::redis::table::COMMANDS;
use raftstore::{Epoch, Refusal, Region, RegionId, StoreId, Unknown};

use crate::answer::{self, Error};
use crate::command::{Op, OpResult, Request, Response, Session};
use crate::limits;
use crate::server::tests::memory::{Client, Running};

const WATCH_FAILED: &str =
    "-EXECABORT~Transaction~discarded~because~an~earlier~WATCH~on~this~connection~has~failed.";

const NO_PASSWORDS: &str = "-ERR~AUTH~<password>~called~without~any~password~configured~for~the~\
    default~user.~Are~you~sure~your~configuration~is~correct?";

const WRONG_PASSWORD: &str = "-WRONGPASS~invalid~username-password~pair~or~user~is~disabled.";

fn check(cases: &[(&str, &str)]) {
    let server = Running::start();
    let mut client = server.client();
    for (line, answer) in cases {
        client.ask(line, answer);
    }
}

#[test]
fn strings() {
    check(&[
        ("GET k", "$-1"),
        ("SET k v", "+OK"),
        ("get k", "$1 v"),
        ("SET k w XX", "+OK"),
        ("SET k x NX", "$-1"),
        ("SET n x XX", "$-1"),
        ("SET k y GET", "$1 w"),
        ("SET k z GET KEEPTTL", "$1 y"),
        ("SET new 1 NX GET", "$-1"),
        ("SET k v NX XX", "-ERR~syntax~error"),
        ("SET k v BAD", "-ERR~syntax~error"),
        ("SETNX k v", ":0"),
        ("SETNX k2 v", ":1"),
        ("GETSET k2 w", "$1 v"),
        ("GETDEL k2", "$1 w"),
        ("GETDEL k2", "$-1"),
        ("APPEND a 12", ":2"),
        ("APPEND a 345", ":5"),
        ("STRLEN a", ":5"),
        ("STRLEN none", ":0"),
        ("MSET a 1 b 2", "+OK"),
        ("MSET a 1 b", "-ERR~wrong~number~of~arguments~for~'mset'~command"),
        ("MGET a none b", "*3 $1 1 $-1 $1 2"),
        ("GET", "-ERR~wrong~number~of~arguments~for~'get'~command"),
        ("GET a b", "-ERR~wrong~number~of~arguments~for~'get'~command"),
    ]);
}

#[test]
fn parts_of_values() {
    check(&[
        ("SET k 0123456789", "+OK"),
        ("GETRANGE k 0 0", "$1 0"),
        ("GETRANGE k 2 4", "$3 234"),
        ("GETRANGE k -3 -1", "$3 789"),
        ("GETRANGE k -100 1", "$2 01"),
        ("GETRANGE k 8 100", "$2 89"),
        ("GETRANGE k 4 2", "$0 "),
        ("GETRANGE k 10 11", "$0 "),
        ("GETRANGE k -1 -2", "$0 "),
        ("GETRANGE k 0 -11", "$1 0"),
        ("GETRANGE k 1 -11", "$0 "),
        ("GETRANGE k -100 -101", "$0 "),
        ("GETRANGE none 0 -11", "$0 "),
        ("GETRANGE k -9223372036854775808 9223372036854775807", "$10 0123456789"),
        ("GETRANGE none 0 -1", "$0 "),
        ("GETRANGE k x 1", "-ERR~value~is~not~an~integer~or~out~of~range"),
    ]);
}

/// The clock stands still.
#[test]
fn keys_that_expire() {
    const INVALID: &str = "-ERR~invalid~expire~time~in~";
    const SYNTAX: &str = "-ERR~syntax~error";
    check(&[
        ("SET k v EX 10", "+OK"),
        ("TTL k", ":10"),
        ("PTTL k", ":10000"),
        ("PEXPIRETIME k", ":10000"),
        ("SET k w KEEPTTL", "+OK"),
        ("EXPIRETIME k", ":10"),
        ("SET k v", "+OK"),
        ("TTL k", ":-1"),
        ("SET k v EX 0", &format!("{INVALID}'set'~command")),
        ("SET k v PX x", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("SET k v EX 9223372036854775807", &format!("{INVALID}'set'~command")),
        ("SET k v EX", SYNTAX),
        ("SET k v EX 10 KEEPTTL", SYNTAX),
        ("SET k v EX 10 PX 10", SYNTAX),
        ("SET k w PXAT 70 XX GET", "$1 v"),
        ("PTTL k", ":70"),
        ("SETEX k 10 v", "+OK"),
        ("PSETEX k 1501 v", "+OK"),
        ("TTL k", ":2"),
        ("SETEX k -1 v", &format!("{INVALID}'setex'~command")),
        ("SET k v EX 10", "+OK"),
        ("EXPIRE k 20 NX", ":0"),
        ("EXPIRE k 5 GT", ":0"),
        ("EXPIRE k 20 XX GT", ":1"),
        ("EXPIRE k 5 lt", ":1"),
        (
            "EXPIRE k 5 NX GT",
            "-ERR~NX~and~XX,~GT~or~LT~options~at~the~same~time~are~not~compatible",
        ),
        ("EXPIRE k 5 LT GT", "-ERR~GT~and~LT~options~at~the~same~time~are~not~compatible"),
        ("EXPIRE k 5 NX GT AB", "-ERR~Unsupported~option~AB"),
        ("EXPIRE none 5", ":0"),
        ("PERSIST k", ":1"),
        ("PERSIST k", ":0"),
        ("EXPIRE k 5 GT", ":0"),
        ("EXPIRE k 5 XX", ":0"),
        ("EXPIRE k 5 LT", ":1"),
        ("APPEND k w", ":2"),
        ("TTL k", ":5"),
        ("TOUCH k none k", ":2"),
        ("PEXPIREAT k -1", ":1"),
        ("EXISTS k", ":0"),
        ("TTL k", ":-2"),
        ("DBSIZE", ":0"),
    ]);
}

/// As in Redis, the time is only checked if the key exists.
#[test]
fn reading_a_value_can_change_how_long_it_lives() {
    const INVALID: &str = "-ERR~invalid~expire~time~in~'getex'~command";
    const SYNTAX: &str = "-ERR~syntax~error";
    check(&[
        ("SET k v EX 20", "+OK"),
        ("GETEX k", "$1 v"),
        ("GETEX k PERSIST", "$1 v"),
        ("TTL k", ":-1"),
        ("GETEX k EX 10", "$1 v"),
        ("TTL k", ":10"),
        ("GETEX k EX 5 EX 10", "$1 v"),
        ("TTL k", ":10"),
        ("GETEX k NX", SYNTAX),
        ("GETEX k EX", SYNTAX),
        ("GETEX k EX 10 PX 10", SYNTAX),
        ("GETEX k EX 10 PERSIST", SYNTAX),
        ("GETEX k PERSIST EX 10", SYNTAX),
        ("GETEX k EX 0", INVALID),
        ("GETEX k EX x", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("GETEX none EX 10", "$-1"),
        ("GETEX none EX 0", "$-1"),
    ]);
}

/// Only the owner of a lock can release it.
#[test]
fn values_can_be_compared_first() {
    check(&[
        ("SET lock a NX PX 5000", "+OK"),
        ("SET lock b IFEQ b PX 9000", "$-1"),
        ("PTTL lock", ":5000"),
        ("SET lock a IFEQ a PX 9000", "+OK"),
        ("PTTL lock", ":9000"),
        ("SET lock b GET IFEQ x", "$1 a"),
        ("DELIFEQ lock b", ":0"),
        ("DELIFEQ lock a", ":1"),
        ("DELIFEQ lock a", ":0"),
        ("SET lock a IFEQ a", "$-1"),
        ("EXISTS lock", ":0"),
        ("SET lock a NX IFEQ a", "-ERR~syntax~error"),
        ("SET lock a IFEQ a XX", "-ERR~syntax~error"),
        ("SET lock a IFEQ", "-ERR~syntax~error"),
    ]);
}

#[test]
fn everything_can_be_deleted() {
    check(&[
        ("FLUSHALL", "+OK"),
        ("MSET a 1 b 2", "+OK"),
        ("FLUSHDB now", "-ERR~syntax~error"),
        ("DBSIZE", ":2"),
        ("FLUSHDB", "+OK"),
        ("DBSIZE", ":0"),
        ("SET a 1 EX 10", "+OK"),
        ("FLUSHALL ASYNC", "+OK"),
        ("GET a", "$-1"),
        ("SET a 1", "+OK"),
        ("TTL a", ":-1"),
    ]);
}

#[test]
fn numbers() {
    check(&[
        ("INCR n", ":1"),
        ("INCRBY n 41", ":42"),
        ("DECR n", ":41"),
        ("DECRBY n 40", ":1"),
        ("INCRBY n -2", ":-1"),
        ("INCRBY n x", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("INCRBY n +1", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("INCRBY n 9223372036854775808", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("DECRBY n -9223372036854775808", "-ERR~decrement~would~overflow"),
        ("INCRBY m 9223372036854775807", ":9223372036854775807"),
        ("INCR m", "-ERR~increment~or~decrement~would~overflow"),
        ("SET s text", "+OK"),
        ("INCR s", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("GET s", "$4 text"),
    ]);
}

#[test]
fn keys() {
    check(&[
        ("MSET a 1 b 2 c 3", "+OK"),
        ("EXISTS a b none a", ":3"),
        ("DBSIZE", ":3"),
        ("DEL a none a", ":1"),
        ("UNLINK b c", ":2"),
        ("DBSIZE", ":0"),
        ("SET k v", "+OK"),
        ("TYPE k", "+string"),
        ("TYPE none", "+none"),
        ("TTL k", ":-1"),
        ("PTTL none", ":-2"),
        ("KEYS *", "*1 $1 k"),
        ("KEYS x*", "*0"),
    ]);
}

#[test]
fn transactions() {
    check(&[
        ("EXEC", "-ERR~EXEC~without~MULTI"),
        ("DISCARD", "-ERR~DISCARD~without~MULTI"),
        ("MULTI", "+OK"),
        ("MULTI", "-ERR~MULTI~calls~can~not~be~nested"),
        ("SET k 1", "+QUEUED"),
        ("INCR k", "+QUEUED"),
        ("PING", "+QUEUED"),
        ("SET t text", "+QUEUED"),
        ("INCR t", "+QUEUED"),
        ("GET k", "+QUEUED"),
        ("EXEC", "*6 +OK :2 +PONG +OK -ERR~value~is~not~an~integer~or~out~of~range $1 2"),
        ("MULTI", "+OK"),
        ("EXEC", "*0"),
        ("MULTI", "+OK"),
        ("PING", "+QUEUED"),
        ("SELECT 1", "+QUEUED"),
        ("EXEC", "*2 +PONG -ERR~DB~index~is~out~of~range"),
        ("SELECT 0", "+OK"),
        ("MULTI", "+OK"),
        ("GET", "-ERR~wrong~number~of~arguments~for~'get'~command"),
        ("EXEC", "-EXECABORT~Transaction~discarded~because~of~previous~errors."),
        ("MULTI", "+OK"),
        ("CLIENT NONE", "-ERR~unknown~subcommand~'NONE'.~Try~CLIENT~HELP."),
        ("EXEC", "-EXECABORT~Transaction~discarded~because~of~previous~errors."),
        ("MULTI", "+OK"),
        ("WATCH k", "-ERR~WATCH~inside~MULTI~is~not~allowed"),
        ("EXEC", WATCH_FAILED),
        ("MULTI", "+OK"),
        ("SET k 9", "+QUEUED"),
        ("DISCARD", "+OK"),
        ("GET k", "$1 2"),
        ("MULTI", "+OK"),
        (
            "EXEC now",
            "-EXECABORT~Transaction~discarded~because~of:~wrong~number~of~arguments~for~'exec'~command",
        ),
        ("GET k", "$1 2"),
    ]);
}

#[test]
fn a_transaction_is_skipped_if_a_watched_key_has_changed() {
    check(&[
        ("SET a 1", "+OK"),
        ("WATCH a none", "+OK"),
        ("MULTI", "+OK"),
        ("INCR a", "+QUEUED"),
        ("EXEC", "*1 :2"),
        ("WATCH a", "+OK"),
        ("INCR a", ":3"),
        ("MULTI", "+OK"),
        ("SET a x", "+QUEUED"),
        ("PING", "+QUEUED"),
        ("SET b x", "+QUEUED"),
        ("EXEC", "*-1"),
        ("MGET a b", "*2 $1 3 $-1"),
        ("MULTI", "+OK"),
        ("GET a", "+QUEUED"),
        ("EXEC", "*1 $1 3"),
        ("WATCH a none", "+OK"),
        ("SET none 1", "+OK"),
        ("UNWATCH", "+OK"),
        ("MULTI", "+OK"),
        ("DEL a none", "+QUEUED"),
        ("EXEC", "*1 :2"),
        ("SET a 1", "+OK"),
        ("WATCH a", "+OK"),
        ("EXPIRE a 100", ":1"),
        ("MULTI", "+OK"),
        ("PERSIST a", "+QUEUED"),
        ("EXEC", "*-1"),
        ("WATCH a", "+OK"),
        ("MULTI", "+OK"),
        ("DISCARD", "+OK"),
        ("SET a 2", "+OK"),
        ("MULTI", "+OK"),
        ("GET a", "+QUEUED"),
        ("EXEC", "*1 $1 2"),
    ]);
}

#[test]
fn watch_notices_every_write_and_nothing_else() {
    let server = Running::start();
    let (mut client, mut other) = (server.client(), server.client());
    for (commands, replies, is_write) in [
        ("SET k 1", "+OK", true),
        ("INCR k\r\nDECR k", ":2 :1", true),
        ("SET none 1 NX\r\nDEL none", "+OK :1", true),
        ("APPEND k ''", ":1", true),
        ("SET k 1 IFEQ 1", "+OK", true),
        ("DELIFEQ k 1\r\nSET k 1", ":1 +OK", true),
        ("EXPIRE k 100\r\nPERSIST k", ":1 :1", true),
        ("FLUSHALL", "+OK", true),
        ("SET k 2 NX\r\nSET k 2 IFNE 1\r\nPERSIST k", "$-1 $-1 :0", false),
        ("DEL none\r\nDELEX k IFEQ 2\r\nSET other 1", ":0 :0 +OK", false),
        ("WATCH k\r\nGET k", "+OK $1 1", false),
    ] {
        client.ask("SET k 1\r\nWATCH k none", "+OK +OK");
        other.ask(commands, replies);
        client.ask("MULTI\r\nEXEC", if is_write { "+OK *-1" } else { "+OK *0" });
    }
}

#[test]
fn watching_a_key_again_adds_nothing_and_forgets_nothing() {
    let keys: String = (0..crate::limits::WATCHED_MAX).map(|key| format!(" {key} {key}")).collect();
    check(&[
        (&format!("WATCH{keys}\r\nWATCH 0"), "+OK +OK"),
        ("SET 0 1\r\nWATCH 0", "+OK +OK"),
        ("MULTI\r\nEXEC", "+OK *-1"),
        (&format!("WATCH{keys}"), "+OK"),
        ("WATCH 0 more", "-ERR~more~than~1024~keys~are~watched"),
        ("MULTI\r\nEXEC", &format!("+OK {WATCH_FAILED}")),
    ]);
}

#[test]
fn writes_can_depend_on_a_value_being_different() {
    check(&[
        ("DELEX k IFNE a", ":0"),
        ("SET k a IFNE a PX 9000", "+OK"),
        ("SET k b IFNE a", "$-1"),
        ("SET k b GET IFNE a", "$1 a"),
        ("SET k b ifne x KEEPTTL GET", "$1 a"),
        ("TTL k", ":9"),
        ("DELEX k IFNE b\r\nDELEX k IFEQ a\r\nGET k", ":0 :0 $1 b"),
        ("MULTI\r\nDELEX k IFNE b\r\nDELEX k IFNE a\r\nEXEC", "+OK +QUEUED +QUEUED *2 :0 :1"),
        ("SET k a\r\nDELEX k IFEQ a\r\nSET k a\r\nDELEX k\r\nDELEX k", "+OK :1 +OK :1 :0"),
        ("SET k a IFNE a NX", "-ERR~syntax~error"),
        ("SET k a XX IFNE a", "-ERR~syntax~error"),
        ("SET k a IFEQ a IFNE b", "-ERR~syntax~error"),
        ("SET k a IFNE a IFEQ b", "-ERR~syntax~error"),
        ("DELEX k IFEQ", "-ERR~wrong~number~of~arguments~for~'delex'~command"),
    ]);
}

/// This is what Redis does (whereas Valkey 8 and later abort the transaction).
#[test]
fn a_nested_multi_does_not_break_the_transaction() {
    check(&[
        ("MULTI", "+OK"),
        ("MULTI", "-ERR~MULTI~calls~can~not~be~nested"),
        ("INCR k", "+QUEUED"),
        ("EXEC", "*1 :1"),
    ]);
}

#[test]
fn a_transaction_shares_its_request_unless_it_needs_the_connection() {
    let server = Running::start();
    let mut client = server.client();
    client.send("SET a 1\r\nMULTI\r\nSET b 2\r\nGET a\r\nEXEC\r\nGET b\r\n");
    client.expect("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n$1\r\n1\r\n$1\r\n2\r\n");
    assert_eq!(server.memory.requests(), [(4, false)]);

    client.send("SET a 1\r\nMULTI\r\nSET b 2\r\nPING\r\nEXEC\r\nGET b\r\n");
    client.expect("+OK\r\n+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n+OK\r\n+PONG\r\n$1\r\n2\r\n");
    assert_eq!(server.memory.requests()[1..], [(1, false), (1, false), (1, true)]);
}

#[test]
fn a_request_has_a_limited_number_of_checks() {
    let server = Running::start();
    let mut client = server.client();
    client.send("MSETNX a 1 b 2\r\n".repeat(40));
    client.expect(format!(":1\r\n{}", ":0\r\n".repeat(39)));
    assert!(server.memory.requests().iter().all(|(ops, _)| *ops <= 32 * 5));
}

const OTHER_DATABASE: &str =
    "-ERR~SELECT~was~refused,~since~there~is~only~database~0.~Send~SELECT~0~to~use~that~one";

#[test]
fn a_client_of_another_database_leaves_database_0_alone() {
    let no_database = "-ERR~DB~index~is~out~of~range";
    for way_back in [("SELECT 0", "+OK"), ("RESET", "+RESET")] {
        check(&[
            ("SET k v", "+OK"),
            ("MULTI", "+OK"),
            ("GET k", "+QUEUED"),
            ("SELECT 1", "+QUEUED"),
            ("DEL k", "+QUEUED"),
            ("EXEC", &format!("*3 $1 v {no_database} {OTHER_DATABASE}")),
            ("READWRITE", "+OK"),
            ("flushdb async", OTHER_DATABASE),
            ("WATCH k", OTHER_DATABASE),
            ("MULTI", "+OK"),
            ("SELECT 0", "+QUEUED"),
            ("EXEC", WATCH_FAILED),
            ("GET k", OTHER_DATABASE),
            way_back,
            ("GET k", "$1 v"),
        ]);
    }
}

#[test]
fn after_a_refused_select_only_commands_without_data_work() {
    let without_data = "auth backup client command config ctl discard echo exec hello info multi ping quit \
        readonly readwrite reset role script select sentinel session time unwatch";
    let server = Running::start();
    let mut client = server.client();
    client.ask("SELECT 1", "-ERR~DB~index~is~out~of~range");
    for spec in COMMANDS {
        assert_eq!(
            spec.uses_keys(),
            !without_data.split(' ').any(|name| name == spec.name),
            "{}",
            spec.name
        );
        if spec.uses_keys() {
            let arguments = " 1".repeat(spec.arity.unsigned_abs() as usize - 1);
            client.ask(&format!("{}{arguments}", spec.name), OTHER_DATABASE);
        }
    }
    client.ask("PING", "+PONG");
    assert_eq!(server.memory.requests(), []);
}

#[test]
fn a_transaction_does_not_run_after_any_failed_watch() {
    let server = Running::start();
    let mut client = server.client();
    let large = vec![b'k'; limits::VALUE_BYTES_MAX + 1];
    let many = |count| [vec![&b"WATCH"[..]], vec![b"k"; count]].concat();
    let refusals: [(&[&[u8]], _); 6] = [
        (&[b"WATCH", b"k"], Some(Refusal::Busy.into())),
        (&[b"WATCH", b"k"], Some(Refusal::DiskFull(StoreId(1)).into())),
        (&[b"WATCH"], None),
        (&[b"WATCH", &large[..=limits::KEY_BYTES_MAX]], None),
        (&[b"WATCH", &large], None),
        (&many(limits::ARGS_MAX), None),
    ];
    let outages: [Error; 7] = [
        Refusal::Timeout.into(),
        Refusal::NotLeader { leader: None }.into(),
        Refusal::Lagging.into(),
        Unknown::Deadline.into(),
        Unknown::LeaderLost.into(),
        Error::StaleCommand,
        Error::Locked,
    ];
    let valid: &[&[u8]] = &[b"WATCH", b"k"];
    let refusals = refusals.map(|(watch, failure)| (watch, failure, "-", WATCH_FAILED));
    let outages = outages.map(|failure| (valid, Some(failure), "+OK", "*-1"));
    let exec = |client: &mut Client, reply| {
        client.ask("MULTI", "+OK");
        client.ask("SET k v", "+QUEUED");
        client.ask("EXEC", reply);
    };

    for (watch, failure, reply, outcome) in refusals.into_iter().chain(outages) {
        for forgets in [&[][..], &["UNWATCH"], &["RESET"], &["MULTI", "DISCARD"]] {
            server.memory.fail(failure.clone());
            client.command(watch);
            assert!(client.line().starts_with(reply), "{failure:?}");
            server.memory.fail(None);
            client.ask("WATCH other other", "+OK");
            client.ask("WATCH other", "+OK");

            for command in forgets {
                client.command(&[command.as_bytes()]);
                assert!(client.line().starts_with('+'));
            }
            if forgets.is_empty() {
                exec(&mut client, outcome);
            }
            exec(&mut client, "*1 +OK");
        }
    }
}

/// After an `OK`, the client would reconnect and run its transaction unguarded.
#[test]
fn a_watch_reports_an_outage_that_closes_its_connection() {
    let server = Running::start();
    let [mut sentinel, mut client] = [(); 2].map(|()| server.client());
    sentinel.send("SENTINEL GET-MASTER-ADDR-BY-NAME raftkv\r\n");
    assert_eq!(sentinel.line(), "*2");

    server.memory.fail(Some(Refusal::Timeout.into()));
    client.send("WATCH k\r\n");
    assert!(client.line().starts_with("-TRYAGAIN "));
    client.expect_end();
}

#[test]
fn a_client_that_expects_no_replies_is_disconnected() {
    let server = Running::start();
    for mode in ["skip", "OFF"] {
        let mut client = server.client();
        client.send(format!("CLIENT REPLY ON\r\nCLIENT REPLY {mode}\r\nSET k v\r\n"));
        assert!(
            [client.line(), client.line()]
                .iter()
                .all(|line| line.contains("every command gets a reply"))
        );
        client.expect_end();
    }
    assert_eq!(server.memory.requests(), []);
}

#[test]
fn connections() {
    check(&[
        ("PING", "+PONG"),
        ("PING hi", "$2 hi"),
        ("PING a b", "-ERR~wrong~number~of~arguments~for~'ping'~command"),
        ("ECHO hi", "$2 hi"),
        ("SELECT 0", "+OK"),
        ("SELECT 1", "-ERR~DB~index~is~out~of~range"),
        ("SELECT x", "-ERR~value~is~not~an~integer~or~out~of~range"),
        ("CLIENT GETNAME", "$-1"),
        ("CLIENT SETNAME me", "+OK"),
        ("CLIENT GETNAME", "$2 me"),
        ("CLIENT SETINFO LIB-NAME lib", "+OK"),
        ("CLIENT SETINFO LIB-X lib", "-ERR~Unrecognized~option~for~CLIENT~SETINFO"),
        ("CLIENT NO-EVICT ON", "+OK"),
        ("CLIENT NO-TOUCH off", "+OK"),
        ("CLIENT ID", ":1"),
        ("CLIENT NONE", "-ERR~unknown~subcommand~'NONE'.~Try~CLIENT~HELP."),
        ("CLIENT SetName", "-ERR~wrong~number~of~arguments~for~'client|setname'~command"),
        ("CONFIG GET", "-ERR~wrong~number~of~arguments~for~'config|get'~command"),
        ("CLIENT LIST TYPE replica", "$0 "),
        ("CLIENT LIST TYPE odd", "-ERR~Unknown~client~type~'odd'"),
        ("CLIENT LIST ID 0 999", "$0 "),
        ("CLIENT LIST ID", "-ERR~syntax~error"),
        ("RESET", "+RESET"),
        ("CLIENT GETNAME", "$-1"),
        ("FOO a b", "-ERR~unknown~command~'FOO',~with~args~beginning~with:~'a'~'b'~"),
        ("AUTH x", NO_PASSWORDS),
        ("AUTH default x", "+OK"),
        ("AUTH kim x", WRONG_PASSWORD),
        ("QUIT", "+OK"),
    ]);
}

#[test]
fn the_third_version() {
    let server = Running::start();
    let mut client = server.client();
    client.ask("HELLO 4", "-NOPROTO~unsupported~protocol~version");
    client.ask("HELLO x", "-ERR~Protocol~version~is~not~an~integer~or~out~of~range");
    client.ask("HELLO 3 AUTH a b", WRONG_PASSWORD);
    client.ask("HELLO 3 SETNAME", "-ERR~Syntax~error~in~HELLO~option~'SETNAME'");
    client.ask("GET none", "$-1");
    let version = env!("CARGO_PKG_VERSION");
    let greeting = |map: &str, proto: u8| {
        format!(
            "{map} $6 server $6 raftkv $7 version ${} {version} $5 proto :{proto} $2 id :1 \
             $4 mode $10 standalone $4 role $6 master $7 modules *0",
            version.len()
        )
    };
    client.ask("HELLO 3 SETNAME me", &greeting("%7", 3));
    client.ask("GET none", "_");
    client.ask("MGET none", "*1 _");
    client.ask("CLIENT GETNAME", "$2 me");
    client.ask("CONFIG GET databases", "%1 $9 databases $1 1");
    client.send("INFO raft\r\n");
    assert!(client.string().starts_with("txt:# Raft\r\nstore:7\r\n"));
    client.ask("HELLO 2", &greeting("*14", 2));
    client.ask("GET none", "$-1");
}

#[test]
fn a_change_of_version_within_a_pipeline_is_in_order() {
    let server = Running::start();
    let mut client = server.client();
    client.send("GET a\r\nHELLO 3\r\nGET a\r\n");
    let version = env!("CARGO_PKG_VERSION");
    client.expect(format!(
        "$-1\r\n%7\r\n$6\r\nserver\r\n$6\r\nraftkv\r\n$7\r\nversion\r\n${}\r\n{version}\r\n",
        version.len()
    ));
    client.expect("$5\r\nproto\r\n:3\r\n$2\r\nid\r\n:1\r\n$4\r\nmode\r\n$10\r\nstandalone\r\n");
    client.expect("$4\r\nrole\r\n$6\r\nmaster\r\n$7\r\nmodules\r\n*0\r\n_\r\n");
}

#[test]
fn info_has_one_role() {
    let server = Running::start();
    let mut client = server.client();
    let master =
        ["", "all", "replication", "raft replication"].map(|sections| (sections, "master"));
    for (sections, role) in master.into_iter().chain([("raft", "follower")]) {
        client.send(format!("INFO {sections}\r\n"));
        let info = client.string();
        let roles: Vec<_> = info.lines().filter_map(|line| line.strip_prefix("role:")).collect();
        assert_eq!(roles, [role], "{sections}");
    }
}

#[test]
fn a_store_that_is_cut_off_disconnects_the_clients_of_sentinel() {
    const ASK: &str = "SENTINEL GET-MASTER-ADDR-BY-NAME raftkv";
    let server = Running::start();
    let [mut sentinel, mut idle, mut writer] = [(); 3].map(|()| server.client());
    idle.ask("SET k v", "+OK");
    server.memory.fail(Some(Refusal::Timeout.into()));
    let mut write = || {
        writer.send("SET k v\r\n");
        assert!(writer.line().starts_with("-TRYAGAIN "));
    };

    // No client has used Sentinel yet, so the connection stays open.
    write();
    let port = server.address.port().to_string();
    sentinel.ask(ASK, &format!("*2 $9 127.0.0.1 ${} {port}", port.len()));
    // An operator's command may time out because of another store.
    sentinel.send("CTL TRANSFER 1 2\r\n");
    assert!(sentinel.line().starts_with("-TRYAGAIN no leader "));
    idle.ask("PING", "+PONG");

    write();
    writer.expect_end();
    idle.expect_end();

    server.memory.fail(None);
    server.client().ask("SET k v", "+OK");
    sentinel.ask(ASK, &format!("*2 $9 127.0.0.1 ${} {port}", port.len()));
}

#[test]
fn what_the_server_says_about_itself() {
    let server = Running::start();
    let mut client = server.client();
    client.ask("SET k v", "+OK");
    client.send("INFO\r\n");
    let info = client.string();
    for line in [
        "# Server",
        "used_memory_human:",
        "allocator_frag_bytes:",
        "loading:0",
        "role:master",
        "cluster_enabled:0",
        "raftkv_version:",
        "connected_clients:1",
        "term:3",
        "leader:2",
        "raft_role:follower",
        "db0:keys=1,",
        "total_commands_processed:2",
        "total_requests:1",
    ] {
        assert!(info.contains(line), "no {line} in {info}");
    }
    client.send("INFO raft\r\n");
    let raft = client.string();
    assert!(raft.starts_with("# Raft") && !raft.contains("# Server"), "{raft}");
    client.ask("CONFIG GET save appendonly", "*4 $10 appendonly $3 yes $4 save $0 ");
    client.ask("CONFIG GET none", "*0");
    client.ask(
        "CONFIG SET save x",
        "-ERR~CONFIG~SET~failed~-~parameters~are~set~on~the~command~line;~changing~them~is~not~supported",
    );
    client.ask(
        "COMMAND INFO get none",
        "*2 *10 $3 get :2 *2 +readonly +fast :1 :1 :1 *0 *0 *0 *0 $-1",
    );
    let summary = "Returns~the~value~of~a~key.";
    client.ask(
        "COMMAND DOCS get",
        &format!(
            "*2 $3 get *6 $7 summary ${} {summary} $5 since $5 1.0.0 $5 group $6 string",
            summary.len()
        ),
    );
    let count = COMMANDS.len();
    client.ask("COMMAND COUNT", &format!(":{count}"));
    client.send("COMMAND\r\n");
    client.expect(format!("*{count}\r\n*10\r\n"));
}

#[test]
fn every_connection_is_listed() {
    let server = Running::start();
    let mut first = server.client();
    first.ask("CLIENT SETNAME first", "+OK");
    let mut second = server.client();
    second.ask("PING", "+PONG");
    second.send("CLIENT LIST\r\n");
    let list = second.string();
    let lines: Vec<&str> = list.lines().collect();
    assert_eq!(lines.len(), 2, "{list}");
    assert!(lines[0].starts_with("id=1 ") && lines[0].contains(" name=first "), "{list}");
    assert!(lines[1].starts_with("id=2 ") && lines[1].contains(" cmd=client|list "), "{list}");
    assert!(lines[1].contains(&format!(" laddr={} ", server.address)), "{list}");
}

/// All keys, along with the number of pages needed to retrieve them.
fn scan(clients: &mut [Client], options: &str) -> (Vec<String>, usize) {
    let mut cursor = "0".to_owned();
    let (mut keys, mut pages) = (Vec::new(), 0);
    loop {
        // With a connection pool, each page may use a different connection.
        let turn = pages % clients.len();
        let client = &mut clients[turn];
        client.send(format!("SCAN {cursor} {options}\r\n"));
        assert_eq!(client.line(), "*2");
        cursor = client.string();
        let count: usize = client.line()[1..].parse().unwrap();
        keys.extend((0..count).map(|_| client.string()));
        pages += 1;
        if cursor == "0" {
            return (keys, pages);
        }
    }
}

#[test]
fn scans_return_every_key_once() {
    let server = Running::start();
    let mut clients = vec![server.client(), server.client()];
    for i in 0..95 {
        clients[0].ask(&format!("SET user:{i} v"), "+OK");
        clients[0].ask(&format!("SET other:{i} v"), "+OK");
    }
    let (keys, pages) = scan(&mut clients, "");
    assert_eq!((keys.len(), pages), (190, 19));
    assert_eq!(keys.iter().collect::<BTreeSet<_>>().len(), 190);
    let (keys, pages) = scan(&mut clients, "MATCH user:* COUNT 19");
    assert_eq!((keys.len(), pages), (95, 5));
    let (keys, _) = scan(&mut clients, "MATCH *:7");
    assert_eq!(keys, ["other:7", "user:7"]);
    assert_eq!(scan(&mut clients, "TYPE list").0.len(), 0);
    assert_eq!(scan(&mut clients, "TYPE string COUNT 1000").0.len(), 190);
    let client = &mut clients[0];
    client.ask("SCAN x", "-ERR~invalid~cursor");
    client.ask("SCAN 0 COUNT 0", "-ERR~syntax~error");
    client.ask("SCAN 0 COUNT x", "-ERR~value~is~not~an~integer~or~out~of~range");
    client.ask("SCAN 0 MATCH", "-ERR~syntax~error");
    client.ask("SCAN 0 COUNT 0 COUNT 5", "-ERR~syntax~error");
    client.ask("SCAN 0 COUNT x MATCH", "-ERR~value~is~not~an~integer~or~out~of~range");
    client.ask("SCAN 5", "-ERR~cursor~is~too~old~or~from~another~store;~start~again~with~0");
}

#[test]
fn a_command_of_a_session_is_executed_once() {
    let server = Running::start();
    let mut client = server.client();
    client.ask("SESSION", ":1");
    client.ask("ONCE 1 1 INCR n", ":1");
    client.ask("ONCE 1 1 INCR n", ":1");
    // Cursors work on any connection, and more than once.
    let mut other = server.client();
    other.ask("ONCE 1 1 INCR n", ":1");
    other.ask("ONCE 1 2 SET k v NX", "+OK");
    other.ask("ONCE 1 2 SET k v NX", "+OK");
    other.ask("ONCE 1 3 GET n", "$1 1");
    other.ask("ONCE 1 4 MSETNX a 1 b 2\r\nONCE 1 4 MSETNX a 1 b 2", ":1 :1");
    other.ask("ONCE 1 5 RENAME n m", "-ERR~'rename'~cannot~be~a~session's~command");
    other.send("GET n\r\n");
    other.expect("$1\r\n1\r\n");
}

#[test]
fn unknown_sessions_and_sequences_are_reported() {
    let server = Running::start();
    let mut client = server.client();
    client.ask("SESSION", ":1");
    client.ask("ONCE 1 5 INCR n", ":1");
    client.send("ONCE 1 4 INCR n\r\nONCE 9 1 INCR n\r\n");
    for why in [Error::Superseded, Error::SessionExpired] {
        client.expect(format!("-NOSESSION {why}\r\n"));
    }
    client.ask("ONCE 1 6 PING", "-ERR~'ping'~cannot~be~a~session's~command");
    client.ask("ONCE 1 6 ONCE 1 7 INCR n", "-ERR~'once'~cannot~be~a~session's~command");
    client.ask("ONCE 1 6 GET", "-ERR~wrong~number~of~arguments~for~'get'~command");
    client.ask("ONCE 0 6 INCR n", "-ERR~session~and~sequence~must~be~numbers~from~1");
    client.ask("ONCE 1 x INCR n", "-ERR~value~is~not~an~integer~or~out~of~range");
    client.ask("MULTI", "+OK");
    client.ask("ONCE 1 6 INCR n", "-ERR~Command~not~allowed~inside~a~transaction");
}

#[test]
fn whole_requests_are_answered_encoded() {
    let server = Running::start();
    let mut client = server.client();
    let call = |request: &Request| {
        let body = request.encode().expect("small");
        [format!("*2\r\n$4\r\nCALL\r\n${}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat()
    };
    let told = |answer| {
        let body = answer::encode(&answer);
        [format!("${}\r\n", body.len()).as_bytes(), &body, b"\r\n"].concat()
    };
    let gave = |result| told(Ok(Response { results: vec![result] }));
    client.send(call(&Request::default().within(Session::Open)));
    client.expect(gave(OpResult::Integer(1)));
    let add = Request::from(Op::add("n", 3)).within(Session::Command { id: 1, sequence: 1 });
    client.send([call(&add), call(&add), b"GET n\r\n".to_vec()].concat());
    client.expect([gave(OpResult::Integer(3)).repeat(2), b"$1\r\n3\r\n".to_vec()].concat());
    client.send(call(&Request::new(vec![Op::get("n"), Op::exists("m")])));
    let results = vec![OpResult::Value(Some("3".into())), OpResult::Exists(false)];
    client.expect(told(Ok(Response { results })));
    client.send(call(&Request::default()));
    client.expect(told(Ok(Response::default())));
    server.memory.fail(Some(Unknown::Overtaken.into()));
    client.send(call(&add));
    client.expect(told(Err(Unknown::Overtaken.into())));
    client.ask("CALL nonsense", "-ERR~invalid~request:~malformed~request:~version");
}

/// All errors, with the first word of the reply for writes and for reads.
fn first_words() -> [(Error, &'static str, &'static str); 21] {
    let region = || Box::new(Region::first(&[StoreId(1)]));
    let (asked, key) = (Epoch { version: 3, conf_ver: 1 }, b"k".to_vec());
    [
        (Refusal::NotLeader { leader: None }.into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::NotLeader { leader: Some(StoreId(2)) }.into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::RegionNotFound(RegionId(9)).into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::EpochNotMatch { asked, current: region() }.into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::TooLarge { bytes: 9, max: 8 }.into(), "ERR", "ERR"),
        (Refusal::Busy.into(), "BUSY", "BUSY"),
        (Refusal::DiskFull(StoreId(2)).into(), "OOM", "OOM"),
        (Refusal::Timeout.into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::Lagging.into(), "TRYAGAIN", "TRYAGAIN"),
        (Refusal::ShuttingDown.into(), "TRYAGAIN", "TRYAGAIN"),
        (Error::StaleCommand, "TRYAGAIN", "TRYAGAIN"),
        (Error::OutOfMemory, "OOM", "OOM"),
        (Error::NotReadOnly, "ERR", "ERR"),
        (Error::KeyNotInRegion { key, region: region() }, "TRYAGAIN", "TRYAGAIN"),
        (Error::ResponseForgotten, "APPLIED", "APPLIED"),
        (Error::SessionExpired, "NOSESSION", "NOSESSION"),
        (Error::Superseded, "NOSESSION", "NOSESSION"),
        // Without a result, a read has had no effect.
        (Unknown::LeaderLost.into(), "UNKNOWN", "TRYAGAIN"),
        (Unknown::Overtaken.into(), "UNKNOWN", "TRYAGAIN"),
        (Unknown::ShuttingDown.into(), "UNKNOWN", "TRYAGAIN"),
        (Unknown::Deadline.into(), "UNKNOWN", "TRYAGAIN"),
    ]
}

/// Clients rely on the first word, so it must never change.
#[test]
fn the_first_word_of_every_error_stays() {
    let server = Running::start();
    let mut client = server.client();
    for (error, of_write, of_read) in first_words() {
        server.memory.fail(Some(error.clone()));
        for (command, word) in [("SET k v", of_write), ("GET k", of_read)] {
            client.send(format!("{command}\r\n"));
            let line = client.line();
            assert!(line.starts_with(&format!("-{word} ")), "{command}, {error:?}: {line}");
        }
    }
}

#[test]
fn the_manual_lists_every_command() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/server/commands.md");
    let page = std::fs::read_to_string(path).expect("the repository has a manual");
    let is_listed = |name: &str| page.contains(&format!("`{}`", name.to_uppercase()));
    let missing = COMMANDS.iter().map(|spec| spec.name).filter(|name| !is_listed(name));
    assert_eq!(missing.collect::<Vec<_>>(), [""; 0]);
}
