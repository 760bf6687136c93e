//! Fixed runs, each about one thing that can happen to a proposal. Their captions write the position
//! of an entry as `index@term`.

use harness::filter::{Drop, Which};
use kv_db::{Error, Op};
use raftstore::StoreId;
use raftstore::Unknown;

use super::clients::{Clients, Expected, N1, N2, N3};
use crate::scene::{self, say};

pub(super) fn own_results() {
    let mut clients = Clients::new();

    say(
        "n1 proposes 2@1 to 4@1. It has yet to apply its empty entry 1@1, for which no client waits.",
    );
    (1..=3).for_each(|amount| propose_committed(&mut clients, N1, amount));
    clients.await_answers(N1);
}

pub(super) fn replaced_proposals() {
    let mut clients = settled(Clients::new());

    say("n1 is cut off, and proposes 2@1 to 6@1.");
    clients.cluster.isolate(N1);
    (1..=5).for_each(|amount| propose_lost(&mut clients, N1, amount));

    say("n2 leads, and commits its empty entry 2@2. No further entry follows.");
    clients.elect(N2, N3);

    say("n1 returns and applies 2@2, which decides all five proposals.");
    clients.cluster.heal();
    clients.await_answers(N1);
}

pub(super) fn committed_by_successor() {
    let mut clients = settled(Clients::new());

    say("The followers get 2@1 and 3@1, but their acknowledgements are lost.");
    clients.cluster.add_filter(Drop(Which::all().to(N1)));
    (1..=2).for_each(|amount| propose_committed(&mut clients, N1, amount));
    clients.await_last(N2, 3);

    say("n1 is cut off, and proposes 4@1. n2 leads, and commits the log up to 4@2.");
    clients.cluster.isolate(N1);
    propose_lost(&mut clients, N1, 3);
    clients.elect(N2, N3);

    say("n1 returns as a follower, and applies two of its three commands.");
    clients.cluster.heal();
    clients.await_answers(N1);
}

pub(super) fn leading_twice() {
    let mut clients = settled(Clients::new());

    say("n1 is cut off, and proposes 2@1 to 5@1.");
    clients.cluster.isolate(N1);
    (1..=4).for_each(|amount| propose_lost(&mut clients, N1, amount));

    say("n2 leads. 2@2 replaces these entries, but n1 doesn't apply it, so all four clients wait.");
    clients.elect_in_vain(N2, N3);
    clients.cluster.heal();
    clients.cluster.isolate(N3);
    clients.await_last(N1, 2);

    say("n1 leads again. After its empty entry, it proposes 4@3, while 4@1 is still waiting.");
    clients.elect(N1, N3);
    propose_committed(&mut clients, N1, 5);
    clients.await_answers(N1);
}

pub(super) fn older_entry_wins() {
    let mut clients = settled(Clients::new());

    say("n1 is cut off, and proposes 2@1 and 3@1.");
    clients.cluster.isolate(N1);
    (1..=2).for_each(|amount| propose_committed(&mut clients, N1, amount));

    say("n2 leads and proposes 3@2, but its entries are lost.");
    clients.elect_in_vain(N2, N3);
    let request = "a command whose index went to an entry of an earlier term";
    clients.ask(N2, add(3), Expected::StaleOrUnknown, request);
    clients.await_last(N2, 3);

    say("n1 leads again, and commits 3@1 after all.");
    clients.elect(N1, N3);
    clients.await_answers(N1);

    say("n2 returns. It applies 3@1, which is not its command, and then 4@3.");
    clients.cluster.heal();
    clients.await_answers(N2);
}

pub(super) fn overtaken_proposals() {
    let mut clients = settled(Clients::with_short_logs());

    say("The followers get 2@1, but their acknowledgements are lost.");
    clients.cluster.add_filter(Drop(Which::all().to(N1)));
    let unknown = Expected::error(Unknown::Overtaken.into());
    clients.ask(N1, add(1), unknown, "a command that was executed within a snapshot");
    clients.await_last(N2, 2);

    say("n1 is cut off, and proposes 3@1 to 17@1.");
    clients.cluster.isolate(N1);
    for amount in 2..16 {
        clients.ask(N1, add(amount), Expected::StaleOrUnknown, "a command that was replaced");
    }
    let request = "a command beyond the end of a snapshot from a later term";
    clients.ask(N1, add(16), Expected::error(Error::StaleCommand), request);

    say("n2 leads, commits 2@1 and some entries of its own, and compacts its log.");
    clients.elect(N2, N3);
    clients.outrun(N2, N1);

    say(
        "n1 returns and gets a snapshot, which contains the first command and ends before the last.",
    );
    clients.cluster.heal();
    clients.await_answers(N1);
}

pub(super) fn store_stops() {
    let mut clients = settled(Clients::new());

    say("The followers get 2@1 and 3@1, so the next leader will commit both.");
    clients.cluster.add_filter(Drop(Which::all().to(N1)));
    for amount in 1..=2 {
        let unknown = Expected::error(Unknown::ShuttingDown.into());
        clients.ask(N1, add(amount), unknown, "a command that the others will commit");
    }
    clients.await_last(N2, 3);
    clients.cluster.run_for(harness::ms(10));

    say("n1 stops while both clients are waiting.");
    scene::step();
    clients.cluster.stop_server(N1);
    clients.await_answers(N1);
}

/// Waits until all stores have applied the empty entry of n1.
fn settled(mut clients: Clients) -> Clients {
    clients.cluster.must_agree();
    clients
}

fn propose_committed(clients: &mut Clients, store: StoreId, amount: i64) {
    clients.ask(store, add(amount), Expected::integer(amount), "a command that gets committed");
}

fn propose_lost(clients: &mut Clients, store: StoreId, amount: i64) {
    let request = "a command that a later leader has ruled out";
    clients.ask(store, add(amount), Expected::error(Error::StaleCommand), request);
}

/// Returns a command whose result is `amount`.
fn add(amount: i64) -> Op {
    Op::add(format!("k{amount}"), amount)
}
