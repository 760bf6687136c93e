//! Nodes that are connected over TCP.

use super::*;
use crate::transport::tcp::{TcpConfig, TcpTransport};

/// Real connections this time.
#[test]
fn stores_talk_over_tcp() {
    let mut cluster = Cluster::in_dirs(|_| {});
    cluster.must_apply(&STORES, "first");
    STORES.iter().for_each(|id| assert!(cluster.nodes[id].shutdown().is_ok()));
    let listeners: Vec<_> = STORES
        .iter()
        .map(|_| std::net::TcpListener::bind("127.0.0.1:0").expect("a free port"))
        .collect();
    let addresses = listeners.iter().map(|l| l.local_addr().expect("bound").to_string());
    let addresses: BTreeMap<_, _> = STORES.into_iter().zip(addresses).collect();
    for (id, listener) in STORES.into_iter().zip(listeners) {
        let config = TcpConfig::new(id, addresses.clone());
        cluster.start_with(id, Arc::new(TcpTransport::new(config, listener).expect("bound")));
    }
    let leader = cluster.must_apply(&STORES, "second");
    let ids: Vec<_> = (0..500).map(|n| cluster.propose(leader, &n.to_string())).collect();
    ids.iter().for_each(|&id| assert!(matches!(cluster.answers.wait(id), Outcome::Applied(_))));
    for store in STORES {
        assert_eq!(cluster.must_read(store), Outcome::Read(502));
    }
    let started = Instant::now();
    assert!(cluster.nodes[&leader].shutdown().is_ok());
    assert!(started.elapsed() < LONG, "{:?}", started.elapsed());
    let rest: Vec<_> = STORES.into_iter().filter(|&id| id != leader).collect();
    cluster.must_apply(&rest, "last");
    cluster.finish();
}
