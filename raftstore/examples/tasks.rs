//! A thousand tokio tasks on one thread that count on three replicas, while another task follows
//! the leader. Run it with `cargo run -p raftstore --example tasks`.

use std::error::Error;
use std::io::{self, Read, Write};
use std::sync::Arc;

use raftstore::transport::local::Network;
use raftstore::{ClusterWatch, Replica, ReplicaError, State};
use tokio::task::JoinSet;

const TASKS: usize = 1000;

#[derive(Clone, Default)]
struct Counter(u64);

impl State for Counter {
    type Answer = u64;

    fn apply(&mut self, _: &[u8]) -> u64 {
        self.0 += 1;
        self.0
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0.to_le_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Counter> {
        let mut count = [0; 8];
        saved.read_exact(&mut count)?;
        Ok(Counter(u64::from_le_bytes(count)))
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    // Opening and dropping a replica block, so both happen outside of the runtime.
    let (dir, network) = (tempfile::tempdir()?, Network::new());
    let open = |id: u64| {
        Replica::open_near(dir.path().join(id.to_string()), id, &[1, 2, 3], &network).map(Arc::new)
    };
    let replicas = [open(1)?, open(2)?, open(3)?];

    let runtime = tokio::runtime::Builder::new_current_thread().build()?;
    runtime.spawn(follow(replicas[0].watch()));
    Ok(runtime.block_on(count(&replicas))?)
}

async fn follow(mut watch: ClusterWatch) {
    while let Some(view) = watch.next_async().await {
        match view.leader {
            Some(leader) => println!("store {leader} leads the voters {:?}", view.voters),
            None => println!("there is no leader"),
        }
    }
}

async fn count(replicas: &[Arc<Replica<Counter>>]) -> Result<(), ReplicaError> {
    let mut tasks = JoinSet::new();
    for replica in replicas.iter().cycle().take(TASKS) {
        let replica = Arc::clone(replica);
        tasks.spawn(async move { replica.propose_async("add one").await });
    }
    for outcome in tasks.join_all().await {
        outcome?;
    }

    let count = replicas[2].read_async(|counter| counter.0).await?;
    println!("{TASKS} tasks have counted to {count}");
    assert_eq!(count, TASKS as u64);
    Ok(())
}
