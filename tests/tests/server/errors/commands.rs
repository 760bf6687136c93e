//! Invalid, oversized and malformed commands, sent to a healthy store.

use harness::processes::{RedisClient, RedisReply};
use kv::command::{Op, Request};
use kv::limits::{
    ARGS_MAX, KEY_BYTES_MAX, NAME_BYTES_MAX, OPS_MAX, REQUEST_BYTES_MAX, VALUE_BYTES_MAX,
    WATCHED_MAX,
};
use kv::server::Password;
use raftstore::{StoreChange, StoreId};

use super::SeenErrors;
use super::cluster::ServerCluster;
use super::faults::patient;

/// Commands, and how the expected error begins.
const LINES: &[(&str, &str)] = &[
    ("NOSUCH a b", "ERR unknown command 'NOSUCH', with args beginning with: 'a' 'b'"),
    ("CLIENT NOSUCH", "ERR unknown subcommand 'NOSUCH'. Try CLIENT HELP."),
    ("CLIENT LIST TYPE odd", "ERR Unknown client type 'odd'"),
    ("CLIENT LIST ID x", "ERR Invalid client ID"),
    ("GET", "ERR wrong number of arguments for 'get' command"),
    ("SET k v NOSUCH", "ERR syntax error"),
    ("INCRBY k x", "ERR value is not an integer or out of range"),
    ("DECRBY k -9223372036854775808", "ERR decrement would overflow"),
    ("INCR word", "ERR value is not an integer or out of range"),
    ("INCR most", "ERR increment or decrement would overflow"),
    ("APPEND large x", "ERR string exceeds maximum allowed size"),
    (
        "MGET large large large large large",
        "ERR the reply would be too large; ask for fewer keys at a time",
    ),
    ("SETEX k 0 v", "ERR invalid expire time in 'setex' command"),
    ("EXPIRE k 1 NO", "ERR Unsupported option NO"),
    ("EXPIRE k 1 GT LT", "ERR GT and LT options at the same time are not compatible"),
    ("SCAN x", "ERR invalid cursor"),
    ("SCAN 12345", "ERR cursor is too old or from another store"),
    (
        "CONFIG SET maxmemory-policy allkeys-lru",
        "ERR CONFIG SET failed - maxmemory-policy is always noeviction",
    ),
    ("CONFIG SET timeout 1", "ERR CONFIG SET failed - parameters are set on the command line"),
    ("AUTH secret", "ERR AUTH <password> called without any password configured"),
    ("HELLO 4", "NOPROTO unsupported protocol version"),
    ("HELLO x", "ERR Protocol version is not an integer or out of range"),
    ("HELLO 2 NOSUCH", "ERR Syntax error in HELLO option 'NOSUCH'"),
    ("CLIENT SETNAME 'a b'", "ERR Client names cannot contain spaces"),
    ("CLIENT SETINFO NOSUCH x", "ERR Unrecognized option for CLIENT SETINFO"),
    ("DISCARD", "ERR DISCARD without MULTI"),
    ("EXEC", "ERR EXEC without MULTI"),
    ("EXEC now", "EXECABORT Transaction discarded because of: wrong number of arguments"),
    ("SENTINEL MASTER other", "ERR No such master with that name"),
    ("SENTINEL NOSUCH", "ERR unknown subcommand 'NOSUCH'. Try SENTINEL HELP."),
    ("HSET h f v", "ERR HSET is not supported: values are strings"),
    ("JSON.GET k", "ERR JSON.GET is not supported: values are strings"),
    ("EVAL 'return redis.pcall([[client]], [[kill]])' 0", "ERR CLIENT KILL is not supported"),
    ("COMMAND LIST FILTERBY PATTERN *", "ERR FILTERBY is not supported"),
    ("COMMAND GETKEYS NOSUCH k", "ERR Invalid command specified"),
    ("COMMAND GETKEYS ECHO k", "ERR The command has no key arguments"),
    ("COMMAND GETKEYS GET k l", "ERR Invalid number of arguments specified"),
    ("RENAME k l", "ERR no such key"),
    ("COPY k k", "ERR source and destination objects are the same"),
    ("SETRANGE k -1 x", "ERR offset is out of range"),
    ("SETRANGE k 4194304 x", "ERR string exceeds maximum allowed size"),
    ("INCRBYFLOAT word 1", "ERR value is not a valid float"),
    ("INCRBYFLOAT k inf", "ERR increment would produce NaN or Infinity"),
    (
        "WAIT 1 0",
        "ERR WAIT is not supported: writes are on disk on a majority of the stores before they are acknowledged",
    ),
    ("DELEX k IFDEQ 0", "ERR IFDEQ and IFDNE are not supported"),
    ("DELEX k IF 0", "ERR Invalid condition"),
    ("EVAL '' -1", "ERR Number of keys can't be negative"),
    ("EVAL '' 1", "ERR Number of keys can't be greater than number of args"),
    ("EVALSHA 0 0", "NOSCRIPT No matching script"),
    ("SCRIPT FLUSH NOW", "ERR SCRIPT FLUSH only support"),
    ("SCRIPT KILL", "NOTBUSY scripts can't be killed"),
    ("EVAL 'return redis.pcall([[nosuch]])' 0", "ERR Unknown Redis command called from script"),
    ("EVAL 'return redis.pcall([[get]])' 0", "ERR Wrong number of args calling Redis command"),
    ("EVAL 'return redis.pcall([[multi]])' 0", "ERR This Redis command is not allowed from script"),
    ("EVAL_RO 'return redis.pcall([[del]], 1)' 0", "ERR Write commands are not allowed"),
    ("ONCE 0 1 GET k", "ERR session and sequence must be numbers from 1"),
    ("ONCE 1 1 PING", "ERR 'ping' cannot be a session's command"),
    ("ONCE 123456789 1 GET k", "NOSESSION the session has expired"),
    ("CALL x", "ERR invalid request: "),
    ("CTL NOSUCH", "ERR unknown subcommand 'NOSUCH'. Try CTL HELP."),
    ("CTL REMOVE 9", "ERR no store 9"),
    ("CTL REPAIR", "ERR name the lost stores, as in `ctl repair 4 5`"),
    ("CTL KEEP 0", "ERR no store 0"),
    (
        "CTL REMOVE 1",
        "ERR each replica needs its own store, but the cluster would have 0 stores for 1 replicas; add a store first",
    ),
    ("CTL TRANSFER 7 1", "ERR no region 7"),
    ("CTL MERGE 0", "ERR no region 0"),
    ("CTL SET REGION-BYTES 64", "ERR region-bytes must be at least 1KiB"),
    ("CTL SET REGION-BYTES much", "ERR region-bytes is not a valid size"),
    ("CTL SET NOSUCH 1", "ERR unknown setting; use replicas, region-bytes or leader-zone"),
    ("CTL SET LEADER-ZONE a,b", "ERR invalid zone 'a,b': "),
    ("CTL JOIN 7 junk", "ERR invalid address 'junk': not a valid address"),
    ("CTL SET REPLICAS 0", "ERR replicas must be at least 1"),
    ("CTL INVITE 2 7", "TRYAGAIN this store has not heard of the new one yet"),
];

/// After this input, the connection is closed, but first there's an error.
const GARBAGE: &[(&[u8], &str)] = &[
    (b"*x\r\n", "invalid multibulk length"),
    (b"*1\r\n$x\r\n", "invalid bulk length"),
    (b"*1\r\n+x\r\n", "expected '$', got '+'"),
    (b"*1\r\n$2\r\nxyz\r\n", "expected a line end after the string"),
    (&[b'x'; 70 << 10], "too big inline request"),
    (b"GET \"k\r\n", "unbalanced quotes in request"),
    (b"POST / HTTP/1.1\r\n", "this is not a web server"),
];

pub(crate) fn wrong_commands(told: &SeenErrors) {
    let cluster = ServerCluster::start(1, patient);
    let store = cluster.leader();
    let mut client = cluster.client(store);
    assert_eq!(client.ask("MSET word abc most 9223372036854775807").text(), "OK");
    let large = vec![b'x'; VALUE_BYTES_MAX];
    assert!(client.call(&[&b"SET"[..], b"large", &large]).unwrap().is_ok());
    for (line, begin) in LINES {
        told.note(line, client.ask(line), begin);
    }
    told.note("SELECT 1", client.ask("SELECT 1"), "ERR DB index is out of range");
    told.note(
        "GET",
        client.ask("GET word"),
        "ERR SELECT was refused, since there is only database 0",
    );
    assert_eq!(client.ask("SELECT 0").text(), "OK");
    let name = format!("CLIENT SETNAME {}", "n".repeat(NAME_BYTES_MAX + 1));
    told.note(&name, client.ask(&name), "ERR Client names cannot have more than 256 bytes");
    let script = client.call(&[&b"EVAL"[..], &large, b"0"]).unwrap();
    told.note("EVAL", script, "ERR script has 4194304 bytes, the limit is 131072");
    let op = Op::ChangeStores { change: StoreChange::List.encode().into() };
    let request = Request { ops: vec![op], ..Request::default() }.encode().expect("a small one");
    let answer = client.call(&[&b"CALL"[..], &request]).unwrap();
    told.note("CALL", answer, "ERR use CTL to change the stores");
    transactions(told, &mut client);
    sessions(told, &mut client);
    too_large(told, &mut client);
    backups(told, &cluster, store);
    garbage(told, &cluster, store);
    assert_eq!(client.ask("PING").text(), "PONG");
}

fn transactions(told: &SeenErrors, client: &mut RedisClient) {
    let many = (0..=WATCHED_MAX).fold("WATCH".to_owned(), |line, key| format!("{line} {key}"));
    told.note("WATCH of many keys", client.ask(&many), "ERR more than 1024 keys are watched");
    assert_eq!(client.ask("MULTI").text(), "OK");
    told.note("EXEC", client.ask("EXEC"), "EXECABORT Transaction discarded because an earlier");
    assert_eq!(client.ask("WATCH word").text(), "OK");
    let mut watch = |key: u8| client.call(&[&b"WATCH"[..], &vec![key; 65_000]]).unwrap();
    assert!((0..64).all(|key| watch(key).is_ok()));
    told.note("WATCH of long keys", watch(64), "ERR watched keys have more");
    assert_eq!(client.ask("MULTI").text(), "OK");
    told.note("MULTI", client.ask("MULTI"), "ERR MULTI calls can not be nested");
    told.note("WATCH k", client.ask("WATCH k"), "ERR WATCH inside MULTI is not allowed");
    assert_eq!(client.ask("SET never 1").text(), "QUEUED");
    told.note("AUTH", client.ask("AUTH x"), "ERR Command not allowed inside a transaction");
    told.note("EXEC", client.ask("EXEC"), "EXECABORT Transaction discarded");
    assert_eq!(client.ask("GET never"), RedisReply::Bulk(None), "all of it was discarded");
    for command in ["MULTI", "EVAL '' 0", "DBSIZE"] {
        client.ask(command);
    }
    told.note("EXEC", client.ask("EXEC"), "ERR a transaction with a script can't have");
    // As in Redis, a command that fails during EXEC doesn't affect the others.
    assert_eq!(client.ask("MULTI").text(), "OK");
    assert_eq!(client.ask("INCR word").text(), "QUEUED");
    assert_eq!(client.ask("INCR number").text(), "QUEUED");
    let RedisReply::Array(answers) = client.ask("EXEC") else { panic!("no list") };
    let [failed, number] = <[RedisReply; 2]>::try_from(answers).expect("two answers");
    told.note("INCR within MULTI", failed, "ERR value is not an integer");
    assert_eq!(number.text(), "1");

    // The replies can be several kilobytes long, and the server has to keep all of them until the
    // last command is complete.
    let commands = 16 << 10;
    assert_eq!(client.ask("MULTI").text(), "OK");
    client.send(&b"COMMAND\r\n".repeat(commands)).unwrap();
    (0..commands).for_each(|_| assert_eq!(client.reply().unwrap().text(), "QUEUED"));
    told.note("EXEC", client.ask("EXEC"), "ERR the transaction's replies are too large");

    assert_eq!(client.ask("MULTI").text(), "OK");
    for key in 0..12 {
        assert_eq!(client.ask(&format!("SETRANGE padded{key} 1000000 x")).text(), "QUEUED");
    }
    told.note("EXEC", client.ask("EXEC"), "ERR the transaction's replies are too large, or it");
    assert_eq!(client.ask("EXISTS padded0").text(), "0");
}

fn sessions(told: &SeenErrors, client: &mut RedisClient) {
    let id = client.ask("SESSION").text();
    assert!(matches!(client.ask(&format!("ONCE {id} 2 GET large")), RedisReply::Bulk(Some(_))));
    let again = client.ask(&format!("ONCE {id} 2 GET large"));
    told.note("the same again", again, "APPLIED the command was executed earlier");
    let late = client.ask(&format!("ONCE {id} 1 SET late 1"));
    told.note(
        "one before it",
        late,
        "NOSESSION a later command of this session was already executed",
    );
    assert_eq!(client.ask("GET late"), RedisReply::Bulk(None));
}

pub(crate) fn passwords(told: &SeenErrors) {
    let cluster = ServerCluster::start(1, |options| {
        patient(options);
        options.server.password = Some(Password::new("secret"));
    });
    let store = cluster.leader();
    let mut client = cluster.client(store);
    told.note("GET", client.ask("GET k"), "NOAUTH Authentication required");
    told.note(
        "HELLO",
        client.ask("HELLO 3"),
        "NOAUTH HELLO must be called with the client already",
    );
    told.note("a wrong password", client.ask("AUTH secreT"), "WRONGPASS invalid username-password");
    told.note("another user", client.ask("AUTH kim secret"), "WRONGPASS invalid username-password");
    assert!(client.ask("GET k").is_error("NOAUTH "), "a wrong password changes nothing");
    assert_eq!(client.ask("AUTH secret").text(), "OK");
    assert_eq!(client.ask("GET k"), RedisReply::Bulk(None));
    assert_eq!(client.ask("RESET").text(), "RESET");
    assert!(client.ask("GET k").is_error("NOAUTH "), "the connection is as new");
    assert!(!matches!(client.ask("HELLO 2 AUTH default secret"), RedisReply::Error(_)));
    assert_eq!(client.ask("GET k"), RedisReply::Bulk(None));

    let cluster = ServerCluster::start(1, |options| options.server.trusts = |_, _| false);
    let refused = cluster.client(cluster.leader()).ask("PING");
    told.note("a client of another account", refused, "DENIED this store has no password");
}

/// There's more data than the system's socket buffers can hold, and the client doesn't read it.
fn backups(told: &SeenErrors, cluster: &ServerCluster, store: StoreId) {
    let _reading = [(); 4].map(|()| {
        let mut client = cluster.client(store);
        assert_eq!(client.ask("BACKUP").text(), "raftkv backup 5\n");
        client
    });
    told.note("BACKUP", cluster.client(store).ask("BACKUP"), "BUSY this store is sending other");
}

fn too_large(told: &SeenErrors, client: &mut RedisClient) {
    let large = vec![b'x'; VALUE_BYTES_MAX];
    let key = vec![b'k'; KEY_BYTES_MAX];
    let beyond = [&large[..], b"x"].concat();
    let beyond_key = [&key[..], b"k"].concat();
    let mut refused = |args: &[&[u8]], begin: &str| {
        told.note(begin, client.call(args).unwrap(), begin);
    };
    refused(&[b"SET", b"k", &beyond], "ERR value has 4194305 bytes, the limit is 4194304");
    refused(&[b"SET", &beyond_key, b"v"], "ERR key has 65537 bytes, the limit is 65536");
    refused(&vec![&b"a"[..]; ARGS_MAX + 1], "ERR command has 131073 arguments");
    refused(&[b"MGET", &large, &large], "ERR command is larger than 8388608 bytes");
    // The arguments are just small enough, but the encoding in the log is too large.
    let rest = &large[..REQUEST_BYTES_MAX - VALUE_BYTES_MAX - b"MSETab".len()];
    refused(&[b"MSET", b"a", &large, b"b", rest], "ERR the command has ");
    assert_eq!(client.ask("MULTI").text(), "OK");
    assert_eq!(client.call(&[&b"SET"[..], b"a", rest]).unwrap().text(), "QUEUED");
    let second = client.call(&[&b"SET"[..], b"b", rest]).unwrap();
    told.note("a second SET", second, "ERR transaction is larger than 8388608 bytes");
    assert_eq!(client.ask("DISCARD").text(), "OK");
    assert_eq!(client.ask("MULTI").text(), "OK");
    for _ in 0..2 {
        let many = vec![&b"DEL"[..]; OPS_MAX / 2 + 2];
        assert_eq!(client.call(&many).unwrap().text(), "QUEUED");
    }
    let exec = client.ask("EXEC");
    told.note("EXEC", exec, "ERR transaction has 131074 operations, the limit is 131072");

    // The pattern is tried at many positions.
    assert!(client.call(&[&b"SET"[..], &key, b""]).unwrap().is_ok());
    let pattern = [b"*", &b"?".repeat(KEY_BYTES_MAX / 2)[..], b"x*"].concat();
    let keys = client.call(&[&b"KEYS"[..], &pattern]).unwrap();
    told.note("KEYS", keys, "ERR the pattern takes too long to match");

    // More keys than fit into a response.
    for some in 0..4_u8 {
        let keys: Vec<Vec<u8>> = (0..64).map(|n| [&key[2..], &[some, n]].concat()).collect();
        let pairs = keys.iter().flat_map(|key| [&key[..], b""]);
        let args: Vec<&[u8]> = [&b"MSET"[..]].into_iter().chain(pairs).collect();
        assert_eq!(client.call(&args).unwrap().text(), "OK");
    }
    told.note("KEYS", client.ask("KEYS k*"), "ERR too many keys for one answer; use SCAN");
}

fn garbage(told: &SeenErrors, cluster: &ServerCluster, store: StoreId) {
    for (bytes, text) in GARBAGE {
        let mut client = cluster.client(store);
        // The store may close the connection before it has read everything.
        let _ = client.send(bytes);
        told.note(text, client.reply().unwrap(), &format!("ERR Protocol error: {text}"));
        assert!(client.is_closed());
    }
}
