//! Embedded replicas in one process. Each of them takes writes and reads, also as a follower.

use std::io::{self, Read, Write};
use std::path::Path;
use std::time::Duration;

use raftstore::node::elect_first;
use raftstore::{Replica, State, StoreId};

use crate::measure::delay::Followers;
use crate::workloads::store::network::DelayedNetwork;

/// The number of commands so far.
#[derive(Clone, Debug, Default)]
pub struct Count(u64);

impl State for Count {
    type Answer = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        self.0 += 1;
        self.0
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Count> {
        let mut count = [0; 8];
        saved.read_exact(&mut count)?;
        Ok(Count(u64::from_le_bytes(count)))
    }
}

/// Starts replicas with empty logs in `dir`, and waits until each of them has had a command applied.
/// The first one is the leader.
#[must_use]
pub fn start(dir: &Path, followers: &Followers) -> Vec<Replica<Count>> {
    let (network, ids) = (DelayedNetwork::new(followers), 1..=followers.stores() as u64);
    let open = |id: u64| {
        let transport = network.transport(StoreId(id));
        let builder = Replica::builder(dir.join(id.to_string())).transport(|_| transport);
        builder.open(id, ids.clone().map(|id| (id, ""))).expect("the directory is new")
    };
    let replicas: Vec<Replica<Count>> = ids.clone().map(open).collect();

    let nodes = Vec::from_iter(replicas.iter().map(Replica::node));
    assert!(elect_first(&nodes, Duration::from_secs(120)), "the first store is elected");
    for replica in &replicas {
        replica.propose("first").expect("the cluster is healthy");
    }
    replicas
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_read_through_a_far_follower_takes_its_round_trip() {
        let dir = tempfile::tempdir().unwrap();
        let replicas = start(dir.path(), &"0:40".parse().unwrap());
        let began = std::time::Instant::now();
        assert_eq!(replicas[2].read(|count| count.0).unwrap(), 3);
        assert!(began.elapsed() >= Duration::from_millis(40));
    }
}
