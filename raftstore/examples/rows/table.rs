//! A state whose rows are in a redb database, and nowhere else.

use std::io::{self, Read, Write};
use std::path::Path;
use std::sync::Arc;

use raftstore::State;
use redb::backends::InMemoryBackend;
use redb::{Database, Error, ReadTransaction, TableDefinition, WriteTransaction};
use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata};

/// The rows by their number, which begins at 1.
const ROWS: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("rows");
/// The index up to which the rows include all commands.
const INDEX: TableDefinition<'_, (), u64> = TableDefinition::new("index");

/// Each command inserts a row, and is answered with its number.
pub(crate) struct Table {
    /// Open from the first command of a batch to its end.
    batch: Option<WriteTransaction>,
    /// The data as of the last batch. A clone keeps this transaction, and so sees no later rows.
    committed: Arc<ReadTransaction>,
    database: Arc<Database>,
}

impl Table {
    pub(crate) fn open(path: &Path) -> Result<Table, Error> {
        Table::new(Database::create(path)?)
    }

    fn new(database: Database) -> Result<Table, Error> {
        // Only a write creates the tables.
        let write = database.begin_write()?;
        write.open_table(ROWS)?;
        write.open_table(INDEX)?;
        write.commit()?;

        let committed = Arc::new(database.begin_read()?);
        Ok(Table { batch: None, committed, database: Arc::new(database) })
    }

    pub(crate) fn count(&self) -> Result<u64, Error> {
        Ok(self.committed.open_table(ROWS)?.len()?)
    }

    fn index(&self) -> Result<u64, Error> {
        Ok(self.committed.open_table(INDEX)?.get(())?.map_or(0, |index| index.value()))
    }

    /// Returns the transaction of this batch, after noting in it that it reaches `index`.
    fn batch_at(&mut self, index: u64) -> Result<&WriteTransaction, Error> {
        let batch = self.batch.take().map_or_else(|| self.database.begin_write(), Ok)?;
        batch.open_table(INDEX)?.insert((), index)?;
        Ok(self.batch.insert(batch))
    }

    fn insert(&mut self, index: u64, row: &[u8]) -> Result<u64, Error> {
        let mut rows = self.batch_at(index)?.open_table(ROWS)?;
        let number = rows.len()? + 1;
        rows.insert(number, row)?;
        Ok(number)
    }

    fn commit(&mut self) -> Result<(), Error> {
        self.batch.take().map_or(Ok(()), WriteTransaction::commit)?;
        self.committed = Arc::new(self.database.begin_read()?);
        Ok(())
    }

    /// Writes the number of rows, and then each with its length.
    fn export(&self, out: &mut dyn Write) -> Result<(), Error> {
        out.write_all(&self.count()?.to_le_bytes())?;
        for pair in self.committed.open_table(ROWS)?.iter()? {
            let (_, row) = pair?;
            out.write_all(&(row.value().len() as u64).to_le_bytes())?;
            out.write_all(row.value())?;
        }
        Ok(())
    }

    /// Replaces all rows and the index in one transaction.
    fn import(&mut self, index: u64, saved: &mut dyn Read) -> Result<(), Error> {
        let batch = self.batch_at(index)?;
        batch.delete_table(ROWS)?;

        let mut rows = batch.open_table(ROWS)?;
        for number in 1..=read_number(saved)? {
            let mut row = vec![0; read_number(saved)? as usize];
            saved.read_exact(&mut row)?;
            rows.insert(number, row.as_slice())?;
        }
        drop(rows);

        self.commit()
    }
}

impl Clone for Table {
    fn clone(&self) -> Table {
        Table {
            batch: None,
            committed: Arc::clone(&self.committed),
            database: Arc::clone(&self.database),
        }
    }
}

/// For a store that isn't given a table, as in a simulation.
impl Default for Table {
    fn default() -> Table {
        let database = Database::builder().create_with_backend(InMemoryBackend::new());
        database.map_err(Error::from).and_then(Table::new).expect("memory has no I/O errors")
    }
}

impl State for Table {
    type Answer = u64;

    fn apply_at(&mut self, index: u64, row: &[u8]) -> u64 {
        // The panic stops this store, which gets the batch again at its next start.
        self.insert(index, row).expect("the database must be writable")
    }

    fn end_batch(&mut self) -> io::Result<()> {
        self.commit().map_err(io::Error::other)
    }

    fn durable_index(&self) -> u64 {
        self.index().expect("the database must be readable")
    }

    fn save(&self, out: &mut dyn Write) -> io::Result<()> {
        self.export(out).map_err(|error| match error {
            // The store recognizes a full disk by the kind of the error.
            Error::Io(error) => error,
            other => io::Error::other(other),
        })
    }

    fn load_at(&self, index: u64, saved: &mut dyn Read) -> io::Result<Table> {
        let mut table = self.clone();
        table.import(index, saved).map_err(io::Error::other)?;
        Ok(table)
    }

    fn apply(&mut self, _: &[u8]) -> u64 {
        unreachable!("a store calls `apply_at`")
    }

    fn load(_: &mut dyn Read) -> io::Result<Table> {
        unreachable!("a store calls `load_at`")
    }
}

fn read_number(from: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    from.read_exact(&mut bytes)?;
    Ok(u64::from_le_bytes(bytes))
}
