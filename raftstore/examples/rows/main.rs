//! A state in a database, which gets each command once although stores restart and join. Run it
//! with `cargo run -p raftstore --example rows`.

mod table;

use std::error::Error;
use std::path::Path;
use std::thread;

use raftstore::transport::local::Network;
use raftstore::{Replica, ReplicaBuilder};
use table::Table;

fn main() -> Result<(), Box<dyn Error>> {
    let (dir, network) = (tempfile::tempdir()?, Network::new());
    let store = |id| builder(dir.path(), id, network.clone());

    for start in 1..=3 {
        let one = if start == 1 { store(1)?.create(1, "one")? } else { store(1)?.resume()? };
        for _ in 0..5 {
            one.propose("a row")?;
        }
        let count = one.read(Table::count)??;
        println!("start {start}: inserted 5 rows, and the table has {count}");
        assert_eq!(count, 5 * start);
    }

    // The ticket has the rows up to some index, and the new store gets the others from the log.
    let one = store(1)?.resume()?;
    let mut inserted = 15;
    let ticket = thread::scope(|scope| {
        let admission = scope.spawn(|| one.admit("two", None));
        while !admission.is_finished() {
            inserted = one.propose("a row")?;
        }
        admission.join().expect("`admit` doesn't panic")
    })?;

    let count = store(2)?.join(&ticket)?.read(Table::count)??;
    println!("store 2 has joined during inserts, and has {count} of {inserted} rows");
    assert_eq!(count, inserted);
    Ok(())
}

fn builder(dir: &Path, id: u64, network: Network) -> Result<ReplicaBuilder<Table>, redb::Error> {
    let table = Table::open(&dir.join(format!("{id}.redb")))?;
    let builder = Replica::builder(dir.join(id.to_string()));
    Ok(builder.state(table).transport(move |id| network.transport(id)))
}
