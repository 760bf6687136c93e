//! The replies to scripts. They need a router, so these tests use a whole store.

use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use raftstore::StoreId;
use raftstore::identity::ClusterId;
use raftstore::transport::local::Network;

use crate::limits::SCRIPT_BYTES_MAX;
use crate::server::tests::memory::Client;
use crate::store::{RunningStore, StoreOptions};

/// Of `return 1`.
const ONE: &str = "e0e1f9fabfc9d4800c877a703b823ac0578ff8db";

const NOSCRIPT: &str = "-NOSCRIPT~No~matching~script.~Please~use~EVAL.";

/// Only ends a test whose store will never answer.
const STUCK: Duration = Duration::from_mins(10);

fn with_client(scenario: impl FnOnce(&mut Client)) {
    let dir = tempfile::tempdir().unwrap();
    let id = StoreId(1);
    let mut options = StoreOptions::new(id, ClusterId(7), vec![id], dir.path().to_owned());
    // Some scripts need a second of CPU time, which a busy machine may spread over any deadline.
    options.db.leader_timeout = Duration::MAX;
    options.server.answer_timeout = Duration::MAX;
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let store = RunningStore::start(options, Network::new().transport(id), listener).unwrap();

    let socket = TcpStream::connect(store.address()).unwrap();
    socket.set_read_timeout(Some(STUCK)).unwrap();
    scenario(&mut Client { socket });
    store.stop().unwrap();
}

/// Checks that a script fails with an error that contains `expected`.
fn must_fail(client: &mut Client, source: &str, expected: &str) {
    client.command(&[b"EVAL", source.as_bytes(), b"0"]);
    let error = client.line();
    assert!(error.starts_with("-ERR ") && error.contains(expected), "{source:.200}: {error}");
}

#[test]
fn the_cache_only_has_scripts_that_compile() {
    with_client(|client| {
        client.ask(&format!("EVALSHA {ONE} 0"), NOSCRIPT);
        for _ in 0..2 {
            client.ask("SCRIPT LOAD 'return 1'", &format!("$40 {ONE}"));
        }
        client.ask(&format!("EVALSHA_RO {} 0", ONE.to_uppercase()), ":1");
        client.ask(&format!("SCRIPT EXISTS {ONE} x"), "*2 :1 :0");
        client.ask("SCRIPT FLUSH SYNC", "+OK");
        client.ask(&format!("EVALSHA {ONE} 0"), NOSCRIPT);
        client.ask("EVAL 'return 1' 0", ":1");
        client.ask(&format!("EVALSHA {ONE} 0"), ":1");

        for command in ["SCRIPT LOAD (", "SCRIPT LOAD (", "EVAL ( 0"] {
            client.send(format!("{command}\r\n"));
            assert!(client.line().starts_with("-ERR Error compiling script"));
            let sha = sha1_smol::Sha1::from("(").digest();
            client.ask(&format!("SCRIPT EXISTS {sha}"), "*1 :0");
        }
        must_fail(client, &" ".repeat(SCRIPT_BYTES_MAX + 1), "the limit is 131072");
    });
}

#[test]
fn the_text_of_an_error_does_not_decide_whether_a_script_is_cached() {
    const ERROR: &str = "ERR Error compiling script (new function): user_script:1: no";
    with_client(|client| {
        for (source, is_cached) in [
            (format!("return redis.error_reply('{ERROR}')"), 1),
            (format!("error({{err = '{ERROR}'}})"), 1),
            ("#!python\nreturn 1".to_owned(), 0),
            ("\x1bLua".to_owned(), 0),
            // The thread that serves clients has a smaller stack than those for scripts.
            ("return function() ".repeat(1000), 0),
        ] {
            must_fail(client, &source, "");
            let sha = sha1_smol::Sha1::from(&source).digest();
            client.ask(&format!("SCRIPT EXISTS {sha}"), &format!("*1 :{is_cached}"));
        }
    });
}

/// A transaction can have hundreds of scripts that are slow to compile, and all clients would wait.
#[test]
fn only_a_limited_amount_of_failed_scripts_is_compiled_again() {
    let sources = ["(", ")"].map(|text| text.repeat(SCRIPT_BYTES_MAX / 2 + 1));
    with_client(|client| {
        client.ask("MULTI", "+OK");
        for source in &sources {
            client.command(&[b"EVAL", source.as_bytes(), b"0"]);
        }
        client.ask("EXEC", "+QUEUED +QUEUED *2");
        (0..2).for_each(|_| assert!(client.line().starts_with("-ERR ")));

        let [first, second] = sources.each_ref().map(|it| sha1_smol::Sha1::from(it).digest());
        client.ask(&format!("SCRIPT EXISTS {first} {second}"), "*2 :0 :1");
    });
}

#[test]
fn scripts_keep_their_place_in_pipelines_and_transactions() {
    const INCR: &str = "EVAL \"return redis.call('incr', KEYS[1])\" 1 n";
    const FAIL: &str = "EVAL \"redis.call('incr', 'n') error({err = 'NO'})\" 0";
    with_client(|client| {
        client.ask(&format!("SET n 1\r\n{INCR}\r\nINCR n\r\n{INCR}\r\nGET n"), "+OK :2 :3 :4 $1 4");

        client.send(format!("MULTI\r\nINCR n\r\n{FAIL}\r\nPING\r\n{INCR}\r\nSET n 0 IFNE 6\r\n"));
        client.ask("EXEC", &format!("+OK{} *5 :5", " +QUEUED".repeat(5)));
        assert!(client.line().starts_with("-NO"));
        client.ask("GET n", "+PONG :6 $-1 $1 6");

        for (write, reply) in
            [("GET n", "$1 6 +OK +QUEUED *1 :7"), ("SET n 7", "+OK +OK +QUEUED *-1")]
        {
            client.ask("WATCH n", "+OK");
            client.ask(&format!("{write}\r\nMULTI\r\n{INCR}\r\nEXEC"), reply);
        }
        client.ask("GET n", "$1 7");
    });
}

/// Each script is within the limits, but no request can have all their replies, reads or writes.
#[test]
fn scripts_of_a_pipeline_do_not_share_their_limits() {
    const LEN: usize = 3 << 20;
    let pipeline = |command: &str, source: &str| -> String {
        (1..=6).map(|key| format!("{command} \"{source}\" 1 {key}\r\n")).collect()
    };
    with_client(|client| {
        let set = "return redis.call('set', KEYS[1], ('x'):rep(2^10):rep(3 * 2^10))";
        client.send(pipeline("EVAL", set));
        client.expect("+OK\r\n".repeat(6));

        client.send(pipeline("EVAL_RO", "return redis.call('strlen', KEYS[1])"));
        client.expect(format!(":{LEN}\r\n").repeat(6));

        client.send(pipeline("EVAL", "redis.call('incr', 'n') return redis.call('get', 1)"));
        (0..6).for_each(|_| assert_eq!(client.string().len(), LEN));
        client.ask("GET n", "$1 6");
    });
}

#[test]
fn watch_notices_what_scripts_write() {
    with_client(|client| {
        client.ask("SET k 1", "+OK");
        for (source, reply) in [
            ("redis.call('set', 'k', 1)", "*-1"),
            ("redis.call('incr', 'k') redis.call('decr', 'k')", "*-1"),
            ("redis.call('set', 'none', 1) redis.call('del', 'none')", "*-1"),
            ("redis.call('expire', 'k', 100) redis.call('persist', 'k')", "*-1"),
            ("redis.call('getex', 'k', 'ex', 100) redis.call('getex', 'k', 'persist')", "*-1"),
            ("redis.call('persist', 'k')", "*0"),
            ("redis.call('setnx', 'k', 1) redis.call('del', 'none')", "*0"),
        ] {
            client.ask("WATCH k none", "+OK");
            client.ask(&format!("EVAL \"{source}\" 0"), "$-1");
            client.ask("MULTI\r\nEXEC", &format!("+OK {reply}"));
        }
    });
}

#[test]
fn a_script_can_find_its_keys_as_it_goes() {
    let follow = |links: u32| {
        format!("local k = 1 for i = 1, {links} do k = redis.call('get', k) or 'end' end return k")
    };
    with_client(|client| {
        client.ask("EVAL \"for i = 1, 300 do redis.call('set', i, i + 1) end\" 0", "$-1");
        client.ask(&format!("EVAL \"{}\" 0", follow(20)), "$2 21");
        must_fail(client, &follow(300), "has asked for further keys 256 times");

        // Each run must ask for the same key.
        let random = "return redis.call('incr', math.random() .. redis.call('time')[2])";
        client.ask(&format!("EVAL \"{random}\" 0\r\n").repeat(3), ":1 :1 :1");
    });
}

#[test]
fn a_script_that_fails_or_exceeds_a_limit_writes_nothing() {
    let large = "local s = ('x'):rep(2^10):rep(2^12)";
    with_client(|client| {
        for key in 1..=5 {
            let set = format!("{large} redis.call('set', 'large{key}', s)");
            client.ask(&format!("EVAL \"{set}\" 0"), "$-1");
        }
        for (source, error) in [
            ("redis.call('incr', 'large1')", "value is not an integer"),
            ("redis.call('keys', '*')", "not allowed from script"),
            ("redis.call('flushall')", "not allowed from script"),
            ("redis.call('eval', '', 0)", "not allowed from script"),
            ("redis.call('hset', 'h', 'f', 'v')", "HSET is not supported: values are strings"),
            ("while true do pcall(redis.call, 'get', 'k') end", "stopped after running for 1 s"),
            (
                "local t = {} for i = 1, 7000 do t[i] = i end \
                 for j = 1, 3 do for i = 1, 7000 do t[i] = t[i] + 7000 end redis.call('del', unpack(t)) end",
                "at most 16384 keys",
            ),
            ("redis.call('set', 'k', s .. 'x')", "the limit is 4194304"),
            ("redis.call('mset', 'a', s, 'b', s:sub(9))", "8388608"),
            ("for i = 1, 3 do redis.call('set', i, s) end", "more than 8388608 bytes"),
            ("for i = 1, 5 do redis.call('exists', 'large' .. i) end", "exceed 16777216 bytes"),
        ] {
            must_fail(client, &format!("redis.call('set', 'k', 1) {large} {source}"), error);
            client.ask("DBSIZE", ":5");
        }

        client.send("EVAL_RO \"redis.call('del', 'large1')\" 0\r\n");
        assert!(client.line().starts_with("-ERR Write commands are not allowed"));
        client.send("EVAL_RO \"#!lua\\nreturn 1\" 0\r\n");
        assert!(client.line().starts_with("-ERR Can not execute a script with write flag"));

        let get = "EVAL \"return redis.call('get', 'large1')\" 0\r\n".repeat(5);
        client.ask(
            &format!("MULTI\r\nSET k 1\r\n{get}EXEC"),
            &format!("+OK{}", " +QUEUED".repeat(6)),
        );
        assert_eq!(client.line()[1..], *crate::server::pipeline::SCRIPTS_AT_LIMIT);
        client.ask("DBSIZE", ":5");
    });
}

#[test]
fn a_script_that_ignores_a_refused_select_gets_no_keys() {
    with_client(|client| {
        let select = |index| format!("redis.pcall('select', {index}) ");
        must_fail(client, &(select(1) + "redis.call('set', 'k', 'v')"), "SELECT was refused");
        client.ask(
            &format!("EVAL \"{}{}return redis.call('exists', 'k')\" 0", select(1), select(0)),
            ":0",
        );
    });
}
