//! The commands that Redis has, but we don't.

use bytes::Bytes;

/// Returns the words that name such a command, and why it isn't supported.
pub(super) fn find(args: &[Bytes]) -> Option<(&[Bytes], &'static str)> {
    REASONS.iter().find_map(|(names, why)| {
        Some((names.split(' ').find_map(|name| words_of(name, args))?, *why))
    })
}

fn words_of<'a>(name: &str, args: &'a [Bytes]) -> Option<&'a [Bytes]> {
    let fits = |(part, word): (&str, &Bytes)| {
        let len = if part.ends_with('.') { part.len().min(word.len()) } else { word.len() };
        word[..len].eq_ignore_ascii_case(part.as_bytes())
    };
    args.get(..name.split('|').count()).filter(|words| name.split('|').zip(*words).all(fits))
}

/// A subcommand follows a `|`. A name that ends with a dot stands for all that begin with it.
const REASONS: &[(&str, &str)] = &[
    (
        "bf. blmove blmpop blpop brpop brpoplpush bzmpop bzpopmax bzpopmin cf. cms. ft. geoadd \
         geodist geohash geopos georadius georadius_ro georadiusbymember georadiusbymember_ro \
         geosearch geosearchstore hdel hexists hexpire hexpireat hexpiretime hget hgetall hgetdel \
         hgetex hincrby hincrbyfloat hkeys hlen hmget hmset hpersist hpexpire hpexpireat \
         hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals json. lindex \
         linsert llen lmove lmpop lpop lpos lpush lpushx lrange lrem lset ltrim pfadd pfcount \
         pfdebug pfmerge pfselftest rpop rpoplpush rpush rpushx sadd scard sdiff sdiffstore \
         sinter sintercard sinterstore sismember smembers smismember smove sort sort_ro spop \
         srandmember srem sscan sunion sunionstore tdigest. topk. ts. vadd vcard vdim vemb \
         vgetattr vinfo vismember vlinks vrandmember vrange vrem vsetattr vsim xack xackdel xadd \
         xautoclaim xcfgset xclaim xdel xdelex xgroup xinfo xlen xpending xrange xread xreadgroup \
         xrevrange xsetid xtrim zadd zcard zcount zdiff zdiffstore zincrby zinter zintercard \
         zinterstore zlexcount zmpop zmscore zpopmax zpopmin zrandmember zrange zrangebylex \
         zrangebyscore zrangestore zrank zrem zremrangebylex zremrangebyrank zremrangebyscore \
         zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan zscore zunion zunionstore",
        "values are strings",
    ),
    ("fcall fcall_ro function", "there are no functions; use EVAL"),
    ("module", "there are no modules; use EVAL"),
    ("digest", "compare values with IFEQ or IFNE"),
    (
        "psubscribe publish pubsub punsubscribe spublish ssubscribe subscribe sunsubscribe \
         unsubscribe",
        "there are no channels",
    ),
    ("bitcount bitfield bitfield_ro bitop bitpos getbit setbit", "there are no bit operations"),
    ("lcs", "use MGET, and compare the values in the client"),
    ("msetex", "use SET in a transaction"),
    ("substr", "use GETRANGE"),
    ("randomkey", "use SCAN"),
    ("dump migrate psync replconf restore restore-asking sync", "use BACKUP"),
    ("wait waitaof", "writes are on disk on a majority of the stores before they are acknowledged"),
    ("move swapdb", "there is only one database"),
    ("asking cluster failover replicaof slaveof", "all stores accept all commands; see CTL HELP"),
    ("bgrewriteaof bgsave lastsave save", "writes are on disk before they are acknowledged"),
    ("acl", "there is only the default user; see --password-file"),
    ("memory", "use STRLEN or INFO MEMORY"),
    ("hotkeys object", "keys have no encodings or access statistics"),
    ("commandlog latency monitor slowlog", "commands aren't recorded; see --metrics"),
    ("debug script|debug", "there is no debugger"),
    ("lolwut", "see INFO SERVER for the version"),
    ("shutdown", "send SIGTERM to the process"),
    (
        "client|caching client|getredir client|tracking client|trackinginfo",
        "clients aren't notified of changes",
    ),
    (
        "client|kill client|pause client|unblock client|unpause",
        "a client can't control other connections",
    ),
    ("client|reply", "every command gets a reply"),
    ("command|getkeysandflags", "use COMMAND GETKEYS"),
    ("config|resetstat", "counters only start over with the store"),
    (
        "sentinel|ckquorum sentinel|config sentinel|debug sentinel|failover sentinel|flushconfig \
         sentinel|info-cache sentinel|is-master-down-by-addr sentinel|monitor sentinel|myid \
         sentinel|pending-scripts sentinel|remove sentinel|reset sentinel|set \
         sentinel|simulate-failure",
        "the stores elect their leaders themselves; see CTL HELP",
    ),
];
