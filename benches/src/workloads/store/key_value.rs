//! The key-value store: three stores in one process, which apply each write and save checkpoints.
//!
//! As in the replicated log, each write is an entry of its own, and goes straight to the leader.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use bytes::Bytes;
use kv_db::node::KvNode;
use kv_db::node::cluster::Cluster as LocalCluster;
use kv_db::{Answer, KvCallback, Op, Request};
use raftstore::node::{Pass, Proposal};
use raftstore::{Epoch, RegionId};

use crate::measure::rig::client::{Client, Leader};
use crate::measure::rig::disks::Site;
use crate::measure::rig::{Cluster, noise, warm_up};
use crate::workloads::store::replicated_log::{OpenDisk, assert_all_apply};

const KEYS: usize = 100_000;

/// Three running stores, the first of which is the leader, and a client.
pub(super) struct KvStores {
    cluster: LocalCluster<KvNode>,
    /// Written one after the other, in an order that was chosen at random.
    keys: Vec<[u8; 11]>,
    writes: usize,
    answers: Receiver<Answer<()>>,
    /// Leaked, which saves counting references for each write.
    answer_to: &'static Sender<Answer<()>>,
}

impl KvStores {
    /// Returns stores that have all keys with values of this size, and reuse their logs.
    pub(super) fn start(site: &Site, open: OpenDisk, value_bytes: usize) -> KvStores {
        let cluster = LocalCluster::<KvNode>::start(&site.dirs[0], 3, |options| {
            options.data.clone_from(&site.dirs[options.store.0 as usize - 1]);
            options.open_disk = open;
            // All stores stop together, so none would take over.
            options.node.stop_timeout = Duration::ZERO;
        });
        let cluster = cluster.expect("an empty cluster starts");
        let (answer_to, answers) = channel();
        let answer_to = Box::leak(Box::new(answer_to));
        let keys = (0..KEYS).map(key).collect();
        let mut stores = KvStores { cluster, keys, writes: 0, answers, answer_to };

        let mut rng = fastrand::Rng::with_seed(1);
        rng.shuffle(&mut stores.keys);
        stores.serve(Client::counted(4096, KEYS as u64).in_passes(true), &noise(value_bytes, 1));

        // Large values for one key are the quickest way through the logs.
        let keys = std::mem::replace(&mut stores.keys, vec![key(0)]);
        warm_up(&mut stores, Some(site), 4096);
        stores.keys = keys;

        // In the order of their creation, consecutive values would be neighbours in memory.
        rng.shuffle(&mut stores.keys);

        // The warm-up's last checkpoint takes this long, and would count for the first benchmark.
        std::thread::sleep(Duration::from_secs(2));
        stores
    }
}

fn key(number: usize) -> [u8; 11] {
    format!("key{number:08}").as_bytes().try_into().expect("the number has eight digits")
}

impl Leader for KvStores {
    fn submit(&mut self, payload: &[u8]) {
        let key = Bytes::copy_from_slice(&self.keys[self.writes % self.keys.len()]);
        let request = Request::from(Op::put(key, Bytes::copy_from_slice(payload)));
        let answer_to = self.answer_to;
        self.cluster.leader().propose(Proposal {
            region: RegionId::FIRST,
            epoch: Epoch { version: 1, conf_ver: 1 },
            body: request.encode().expect("within the limits"),
            callback: KvCallback::new(move |answer: Answer| _ = answer_to.send(answer.map(drop))),
        });
        self.writes += 1;
    }

    fn submit_together(&mut self, writes: usize, payload: &[u8]) {
        let _pass = Pass::begin();
        (0..writes).for_each(|_| self.submit(payload));
    }

    fn answers(&mut self, timeout: Duration) -> usize {
        let first = self.answers.recv_timeout(timeout);
        let mut count = 0;
        for answer in first.into_iter().chain(self.answers.try_iter()) {
            answer.expect("a healthy cluster applies each write");
            count += 1;
        }
        count
    }
}

impl Cluster for KvStores {
    fn serve(&mut self, client: Client, payload: &[u8]) -> Client {
        client.run(self, payload)
    }

    fn finish(self: Box<Self>) {
        for store in self.cluster.stores() {
            assert_all_apply(store.node(), self.writes as u64);
            assert_eq!(store.contents().keys, KEYS as u64, "each store has all keys");
        }
        self.cluster.stop().expect("a healthy cluster stops");
    }
}
