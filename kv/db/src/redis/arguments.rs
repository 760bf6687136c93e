//! Reads the arguments of a command, and says what is wrong with them.

use std::borrow::Cow;

use bytes::Bytes;

use crate::command::limits;

/// An error for the client. The command isn't executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure(pub Cow<'static, str>);

impl Failure {
    pub const SYNTAX: Failure = Failure(Cow::Borrowed("ERR syntax error"));
    pub const NOT_AN_INTEGER: Failure =
        Failure(Cow::Borrowed("ERR value is not an integer or out of range"));

    pub fn new(text: impl Into<Cow<'static, str>>) -> Failure {
        Failure(text.into())
    }

    #[must_use]
    pub fn arity(name: &str) -> Failure {
        Failure(format!("ERR wrong number of arguments for '{name}' command").into())
    }

    /// The same message as in Redis, because some clients rely on it. If Redis has this command but
    /// we don't, it contains the reason instead.
    pub fn unknown_command(args: &[Bytes]) -> Failure {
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

    #[must_use]
    pub fn unsupported(name: &[u8]) -> Option<Failure> {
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

pub fn key(arg: &Bytes) -> Result<Bytes, Failure> {
    if arg.len() > limits::KEY_BYTES_MAX {
        let (len, max) = (arg.len(), limits::KEY_BYTES_MAX);
        return Err(Failure::new(format!("ERR key has {len} bytes, the limit is {max}")));
    }
    Ok(arg.clone())
}

/// Parses an integer as strictly as Redis, i.e. without a plus sign, spaces or leading zeros.
pub fn integer(arg: &[u8]) -> Result<i64, Failure> {
    let parse = || {
        let text = std::str::from_utf8(arg).ok()?;
        let value: i64 = text.parse().ok()?;
        (value.to_string() == text).then_some(value)
    };
    parse().ok_or(Failure::NOT_AN_INTEGER)
}

#[must_use]
pub fn is(arg: &[u8], word: &str) -> bool {
    arg.eq_ignore_ascii_case(word.as_bytes())
}
