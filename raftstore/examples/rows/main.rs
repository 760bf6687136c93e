//! A state with its own storage, which gets each command once although the store restarts. Run it
//! with `cargo run -p raftstore --example rows`.

mod table;

use std::error::Error;
use std::sync::Arc;

use raftstore::Replica;
use raftstore::disk::{DirDisk, WriteRoute};
use raftstore::transport::local::Network;
use table::Table;

fn main() -> Result<(), Box<dyn Error>> {
    let dir = tempfile::tempdir()?;
    for start in 1..=3 {
        let disk = DirDisk::open_with(dir.path().join("table"), WriteRoute::default())?;
        let replica = Replica::builder(dir.path().join("store"))
            .state(Table::open(Arc::new(disk))?)
            .transport(|id| Network::new().transport(id))
            .open(1, [(1, "")])?;

        (0..5).try_for_each(|_| replica.propose("a row"))?;
        let count = replica.read(|table| table.rows.lines().count())?;
        println!("start {start}: inserted 5 rows, and the table has {count}");
        assert_eq!(count, 5 * start);
    }
    Ok(())
}
