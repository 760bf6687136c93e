//! A state that keeps its data in memory, and writes it to a file after each command.

use std::io::{self, Read, Write};
use std::sync::Arc;

use raftstore::State;
use raftstore::disk::{self, Disk};

pub(crate) const FILE: &str = "rows";

/// Each command inserts a row.
#[derive(Clone, Default)]
pub(crate) struct Table {
    disk: Option<Arc<dyn Disk>>,
    index: u64,
    /// One on each line. A clone has its own, so `save` doesn't see later commands.
    pub(crate) rows: String,
}

impl Table {
    pub(crate) fn open(disk: Arc<dyn Disk>) -> io::Result<Table> {
        let file = disk::read(&*disk, FILE)?.unwrap_or(vec![0; 8]);
        let (index, mut rows) = file.split_first_chunk().ok_or(io::ErrorKind::InvalidData)?;
        Ok(Table { disk: Some(disk), index: u64::from_le_bytes(*index), ..Table::load(&mut rows)? })
    }

    /// Writes the rows and their index atomically.
    fn commit(&self) -> io::Result<()> {
        let Some(disk) = &self.disk else { return Ok(()) };
        disk::replace(&**disk, FILE, &[&self.index.to_le_bytes(), self.rows.as_bytes()].concat())
    }
}

impl State for Table {
    type Answer = ();

    fn apply(&mut self, row: &[u8]) {
        self.rows.extend([&row.escape_ascii().to_string(), "\n"]);
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.rows.as_bytes())
    }

    fn load(saved: &mut dyn Read) -> io::Result<Table> {
        Ok(Table { rows: io::read_to_string(saved)?, ..Table::default() })
    }

    fn apply_at(&mut self, index: u64, row: &[u8]) {
        self.apply(row);
        self.index = index;
        // The panic stops this store, which gets the command again at its next start.
        self.commit().expect("the file must be writable");
    }

    fn durable_index(&self) -> u64 {
        self.index
    }

    fn load_at(&self, index: u64, saved: &mut dyn Read) -> io::Result<Table> {
        let table = Table { disk: self.disk.clone(), index, ..Table::load(saved)? };
        table.commit()?;
        Ok(table)
    }
}
