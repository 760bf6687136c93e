//! A cluster grows from three to six stores and to 50 regions, while stores are killed and clients
//! transfer amounts between accounts.
//!
//! Each transfer also writes a receipt. In the end, the balances must follow from the receipts, so
//! a transfer can be neither lost nor executed in part.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use harness::processes::{LONG, ProcessCluster, RedisClient, RedisReply, wait_for};
use tempfile::TempDir;

use crate::regions::{Fields, ask, list_until, must, settled};
use crate::split_backup::{back_up, path, restore};
use crate::start;

/// Each ends up in a region of its own.
const ACCOUNTS: usize = 50;
const BALANCE: i64 = 1000;
const CLIENTS: u64 = 3;

/// One command in this many reads all balances.
const AUDIT_EVERY: usize = 8;

#[derive(Debug)]
struct Transfer {
    from: usize,
    to: usize,
    amount: i64,
    receipt: String,
    /// `None` if the client can't know.
    is_executed: Option<bool>,
}

/// What the clients share with the test.
#[derive(Default)]
struct Progress {
    transfers: AtomicU64,
    audits: AtomicU64,
    is_over: AtomicBool,
}

/// Stops the clients, also if the test fails.
struct StopOnDrop<'a>(&'a Progress);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.is_over.store(true, Ordering::Relaxed);
    }
}

impl Progress {
    /// Waits until the clients have completed some more transfers and audits.
    fn await_more(&self) {
        for (what, count, more) in [("transfers", &self.transfers, 20), ("audits", &self.audits, 2)]
        {
            let goal = count.load(Ordering::Relaxed) + more;
            wait_for(what, LONG, || (count.load(Ordering::Relaxed) >= goal).then_some(())).unwrap();
        }
    }
}

#[test]
#[ignore = "long"]
fn a_cluster_grows_under_kills_and_keeps_its_sum() {
    let (mut stores, dir) = (start(3), TempDir::new().unwrap());
    let pairs: String = (0..ACCOUNTS).map(|n| format!(" {} {BALANCE}", account(n))).collect();
    must(stores.address(0), &format!("MSET{pairs}"));
    let addresses: Vec<SocketAddr> = (0..6).map(|store| stores.address(store)).collect();
    let backups = ["0", "1", "2"].map(|name| path(&dir, name));

    let progress = Progress::default();
    let transfers: Vec<Transfer> = std::thread::scope(|scope| {
        let (progress, addresses) = (&progress, &addresses);
        let stop = StopOnDrop(progress);
        let spawn = |id| scope.spawn(move || client(id, addresses, progress));
        let clients: Vec<_> = (0..CLIENTS).map(spawn).collect();

        grow(&mut stores, progress, &backups);
        drop(stop);
        clients.into_iter().flat_map(|client| client.join().unwrap()).collect()
    });
    stores.check().unwrap();

    check_receipts(stores.address(5), &transfers);
    drop(stores);
    for file in &backups {
        check_sum(&ask(restore(file).address, &format!("MGET {}", accounts().join(" "))));
    }
}

/// Adds three stores. While each receives its regions, another store is down, a third of the splits
/// are made, and a backup is taken.
fn grow(stores: &mut ProcessCluster, progress: &Progress, backups: &[String; 3]) {
    let steady = stores.address(1);
    for (round, victim) in [0, 3, 2].into_iter().enumerate() {
        progress.await_more();
        let new = stores.add().unwrap();
        ask(stores.address(new), "DBSIZE");

        let numbers = (1..ACCOUNTS).filter(|number| number % 3 == round);
        for (done, number) in numbers.enumerate() {
            if done == 8 {
                stores.check().unwrap();
                stores.kill(victim).unwrap();
            }
            must(steady, &format!("CTL SPLIT {}", account(number)));
        }
        progress.await_more();
        back_up(stores.address(new), &backups[round]);
        stores.start_one(victim).unwrap();
    }

    let has_share =
        |it: &Fields| it.get("regions").is_some_and(|n| n.parse::<u64>().unwrap() >= 20);
    list_until(steady, "CTL STORES", |all| all.len() == 6 && all.iter().all(has_share));
    settled(steady, 1 + ACCOUNTS);
    progress.await_more();
}

/// Sends transfers and audits to random stores until the test is over.
fn client(id: u64, addresses: &[SocketAddr], progress: &Progress) -> Vec<Transfer> {
    let mut random = fastrand::Rng::with_seed(id);
    let mut transfers = Vec::new();
    let audit = [vec!["MGET".to_owned()], accounts()].concat();

    while !progress.is_over.load(Ordering::Relaxed) {
        let address = addresses[random.usize(..addresses.len())];
        let Ok(mut connection) = RedisClient::open(address, LONG) else { continue };
        if random.usize(..AUDIT_EVERY) == 0 {
            if let Some(reply) = connection.call(&audit).ok().filter(|it| !it.is_error("TRYAGAIN "))
            {
                check_sum(&reply);
                progress.audits.fetch_add(1, Ordering::Relaxed);
            }
            continue;
        }

        let [from, to, place] = [(); 3].map(|()| random.usize(..ACCOUNTS));
        let amount = random.i64(1..100);
        let receipt = format!("{}:{id}:{}", account(place), transfers.len());
        let lines = [
            "MULTI".to_owned(),
            format!("DECRBY {} {amount}", account(from)),
            format!("INCRBY {} {amount}", account(to)),
            format!("INCR {receipt}"),
            "EXEC".to_owned(),
        ];
        let words = |line: String| line.split(' ').map(|it| Bytes::from(it.to_owned())).collect();
        let is_executed = match connection.pipeline(&lines.map(words)).as_deref() {
            Ok([.., RedisReply::Array(_)]) => Some(true),
            Ok([.., reply]) if reply.is_error("TRYAGAIN ") => Some(false),
            Ok([.., reply]) if !reply.is_error("UNKNOWN ") => panic!("a transfer got {reply:?}"),
            _ => None,
        };
        progress.transfers.fetch_add((is_executed == Some(true)).into(), Ordering::Relaxed);
        transfers.push(Transfer { from, to, amount, receipt, is_executed });
    }
    transfers
}

/// Reads the balances and all receipts at one moment, and compares them with the clients' records.
fn check_receipts(at: SocketAddr, transfers: &[Transfer]) {
    let receipts = transfers.iter().map(|transfer| transfer.receipt.clone());
    let read: Vec<String> =
        ["MGET".to_owned()].into_iter().chain(accounts()).chain(receipts).collect();
    let reply = || RedisClient::open(at, LONG).ok()?.call(&read).ok().filter(|it| !it.is_error(""));
    let values = numbers(&wait_for("the receipts", LONG, reply).unwrap());
    let (balances, receipts) = values.split_at(ACCOUNTS);

    let mut expected = [BALANCE; ACCOUNTS];
    for (transfer, &times) in transfers.iter().zip(receipts) {
        let allowed = transfer.is_executed.map_or(0..=1, |it| it.into()..=it.into());
        assert!(allowed.contains(&times), "executed {times} times: {transfer:?}");
        expected[transfer.from] -= times * transfer.amount;
        expected[transfer.to] += times * transfer.amount;
    }
    assert_eq!(balances, expected);
}

fn check_sum(balances: &RedisReply) {
    assert_eq!(numbers(balances).iter().sum::<i64>(), ACCOUNTS as i64 * BALANCE, "{balances:?}");
}

/// Returns the values in the reply to `MGET`, with 0 for a missing key.
fn numbers(reply: &RedisReply) -> Vec<i64> {
    let RedisReply::Array(values) = reply else { panic!("MGET got {reply:?}") };
    let number = |value: &RedisReply| match value {
        RedisReply::Bulk(None) => 0,
        value => value.text().parse().unwrap(),
    };
    values.iter().map(number).collect()
}

fn account(number: usize) -> String {
    format!("account{number:02}")
}

fn accounts() -> Vec<String> {
    (0..ACCOUNTS).map(account).collect()
}
