//! The load of a web server with a rate limiter. Each request counts a hit of its user, and then
//! reads one or two keys.
//!
//! All requests share one connection, as with ioredis. Each writes its next command as soon as it
//! has its previous reply, so the connection carries a mix of hits and reads.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::io::AsyncWriteExt;

use super::{name_of, Asked, Redis};
use crate::server_loads::{Hit, LIMITER_IN_FLIGHT as IN_FLIGHT};
use crate::util::Lat;

const USERS: usize = 1000;
/// This is longer than any run, so no counter expires, and each reply is known beforehand.
const WINDOW_MS: &str = "100000000";
const SCRIPT: &str = "local hits = redis.call('incr', KEYS[1]) \
    if hits == 1 then redis.call('pexpire', KEYS[1], ARGV[1]) end return hits";

/// A request that waits for a reply.
struct Request {
    start: Instant,
    /// The replies that its hit must get, or `None` if it waits for a value.
    expected: Option<String>,
    reads_left: u8,
}

/// The web server, with the hits that each user has had.
pub(super) struct Limiter {
    redis: Redis,
    hit: Hit,
    sha: String,
    counters: Vec<String>,
    hits: Vec<u64>,
    rng: fastrand::Rng,
}

impl Limiter {
    pub(super) async fn connect(leader: &str, hit: Hit) -> Asked<Limiter> {
        let mut redis = Redis::connect(leader).await?;
        let counters: Vec<_> = (0..USERS).map(|user| format!("hits:{user}")).collect();
        let delete: Vec<_> =
            ["DEL"].into_iter().chain(counters.iter().map(String::as_str)).collect();
        redis
            .0
            .write_all((encode(&["SCRIPT", "LOAD", SCRIPT]) + &encode(&delete)).as_bytes())
            .await?;
        let sha = String::from_utf8(redis.bulk().await?)?;
        // If this has failed, the counts will be wrong.
        redis.line().await?;
        Ok(Limiter {
            redis,
            hit,
            sha,
            counters,
            hits: vec![0; USERS],
            rng: fastrand::Rng::with_seed(1),
        })
    }

    /// Keeps [`IN_FLIGHT`] requests in flight for this time, and returns the latencies of whole requests.
    pub(super) async fn load(&mut self, keys: u64, value: &Bytes, time: Duration) -> Asked<Lat> {
        let Limiter { redis, hit, sha, counters, hits, rng } = self;
        let (mut waiting, mut lat) = (VecDeque::new(), Lat::default());
        let end = Instant::now() + time;
        loop {
            while waiting.len() < IN_FLIGHT && Instant::now() < end {
                let user = rng.usize(..USERS);
                hits[user] += 1;
                let (commands, expected) = hit.exchange(&counters[user], hits[user], sha);
                let (start, reads_left) = (Instant::now(), rng.u8(1..=2));
                waiting.push_back(Request { start, expected: Some(expected), reads_left });
                redis.0.write_all(commands.as_bytes()).await?;
            }

            let Some(mut request) = waiting.pop_front() else { return Ok(lat) };
            if let Some(expected) = request.expected.take() {
                for line in expected.split_inclusive('\n') {
                    let reply = redis.line().await?;
                    if reply != line {
                        return Err(format!("a hit got {reply:?} instead of {line:?}").into());
                    }
                }
            } else if redis.bulk().await? != *value {
                return Err("a read got a wrong value".into());
            }

            if request.reads_left == 0 {
                lat.push(request.start.elapsed());
            } else {
                request.reads_left -= 1;
                waiting.push_back(request);
                let key = name_of(rng.u64(..keys), value.len());
                redis.0.write_all(encode(&["GET", &key]).as_bytes()).await?;
            }
        }
    }
}

impl Hit {
    /// Returns the commands that raise a counter to `count`, and their replies.
    fn exchange(self, key: &str, count: u64, sha: &str) -> (String, String) {
        match self {
            Hit::Incr => (encode(&["INCR", key]), format!(":{count}\r\n")),
            Hit::Transaction => (
                [&["MULTI"][..], &["INCR", key], &["PEXPIRE", key, WINDOW_MS], &["EXEC"]]
                    .map(encode)
                    .concat(),
                format!("+OK\r\n+QUEUED\r\n+QUEUED\r\n*2\r\n:{count}\r\n:1\r\n"),
            ),
            Hit::Script => {
                (encode(&["EVALSHA", sha, "1", key, WINDOW_MS]), format!(":{count}\r\n"))
            }
        }
    }
}

fn encode(words: &[&str]) -> String {
    let bulks = words.iter().map(|word| format!("${}\r\n{word}\r\n", word.len()));
    format!("*{}\r\n{}", words.len(), String::from_iter(bulks))
}
