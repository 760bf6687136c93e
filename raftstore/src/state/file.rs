//! Writes and reads the file `state` and snapshots, in the format described in [`super`].

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;

use crc32fast::Hasher;
use raft::LogId;

use super::{State, StateView};
use crate::codec::{self, Reader};
use crate::disk::{Disk, File, SteadyFile};
use crate::region::{Region, put_region};
use crate::snapshot::SnapshotSource;

pub const STATE_FILE: &str = "state";
pub(super) const UNFINISHED: &str = "state.tmp";

const MAGIC: &[u8; 8] = b"rkvstate";
/// For writing and sending.
const PIECE_BYTES: usize = 256 << 10;

impl<S: State> StateView<S> {
    /// Writes the state in the format described in the [module documentation](super).
    pub fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut head = Vec::new();
        codec::put_log_id(&mut head, self.last);
        put_region(&mut head, &self.region);
        let mut out = Summed { inner: out, sum: Hasher::new() };
        out.write_all(MAGIC)?;
        out.write_all(&(head.len() as u32).to_le_bytes())?;
        out.write_all(&head)?;
        self.state.save(&mut out)?;
        let sum = out.sum.finalize();
        out.inner.write_all(&sum.to_le_bytes())
    }

    /// Replaces the file. `pause` is called after each partial sync, with the size so far.
    pub(super) fn save(&self, disk: &dyn Disk, pause: &dyn Fn(u64)) -> io::Result<()> {
        let file = Growing { file: SteadyFile::new(disk.create(UNFINISHED)?), pause };
        let mut out = BufWriter::with_capacity(PIECE_BYTES, file);
        self.write(&mut out)?;
        out.into_inner().map_err(io::IntoInnerError::into_error)?.file.sync()?;
        disk.rename(UNFINISHED, STATE_FILE)?;
        disk.sync_dir()
    }

    /// Reads a file, and checks that it isn't damaged.
    pub(super) fn open(disk: &dyn Disk, name: &str) -> io::Result<StateView<S>> {
        let file = disk.open(name)?;
        let (last, region, at, end) = check(&*file)?;
        let mut content = BufReader::with_capacity(PIECE_BYTES, FilePart { file: &*file, at, end });
        let state = S::load(&mut content)?;
        Ok(StateView { last, region: Arc::new(region), state: Arc::new(state) })
    }
}

impl<S: State> SnapshotSource for StateView<S> {
    fn last(&self) -> LogId {
        self.last
    }

    fn region(&self) -> &Region {
        &self.region
    }

    fn write(&self, out: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
        let mut out = BufWriter::with_capacity(PIECE_BYTES, Pieces(out));
        StateView::write(self, &mut out)?;
        out.flush()
    }

    fn hash(&self) -> u64 {
        let mut out = Summed { inner: io::sink(), sum: Hasher::new() };
        // The sink accepts everything, so any error comes from the application, and all stores get
        // the same one.
        let _ = self.state.save(&mut BufWriter::new(&mut out));
        out.sum.finalize().into()
    }
}

/// Verifies a file, and returns the last entry, the region, and where the state begins.
pub(super) fn check(file: &dyn File) -> io::Result<(LogId, Region, u64, u64)> {
    let damaged = |what: &str| io::Error::new(io::ErrorKind::InvalidData, what.to_owned());
    let end = file.len()?.checked_sub(4).ok_or_else(|| damaged("the state is cut short"))?;
    let mut sum = Summed { inner: io::sink(), sum: Hasher::new() };
    io::copy(&mut BufReader::with_capacity(PIECE_BYTES, FilePart { file, at: 0, end }), &mut sum)?;
    let mut expected = [0; 4];
    file.read_at(end, &mut expected)?;
    if sum.sum.finalize().to_le_bytes() != expected {
        return Err(damaged("the state is damaged: wrong checksum"));
    }
    let mut start = [0; 12];
    file.read_at(0, &mut start)?;
    let [magic @ .., a, b, c, d] = start;
    if magic != *MAGIC {
        return Err(damaged("not the file of a state"));
    }
    let mut head = vec![0; u32::from_le_bytes([a, b, c, d]) as usize];
    file.read_at(12, &mut head)?;
    let mut input = Reader::new(&head);
    let read = input.log_id("state").and_then(|last| Ok((last, input.region()?)));
    let (last, region) = read.map_err(|error| damaged(&error.to_string()))?;
    Ok((last, region, 12 + head.len() as u64, end))
}

/// Computes a checksum while writing.
struct Summed<W> {
    inner: W,
    sum: Hasher,
}

impl<W: Write> Write for Summed<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.inner.write(bytes)?;
        self.sum.update(&bytes[..written]);
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.inner.flush()
    }
}

struct Growing<'a> {
    file: SteadyFile,
    pause: &'a dyn Fn(u64),
}

impl Write for Growing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.file.append(piece)?;
        if self.file.is_due() {
            self.file.sync()?;
            (self.pause)(self.file.bytes());
        }
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct Pieces<'a>(&'a mut dyn FnMut(&[u8]) -> io::Result<()>);

impl Write for Pieces<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.0(piece).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

struct FilePart<'a> {
    file: &'a dyn File,
    at: u64,
    end: u64,
}

impl Read for FilePart<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = out.len().min((self.end - self.at) as usize);
        self.file.read_at(self.at, &mut out[..len])?;
        self.at += len as u64;
        Ok(len)
    }
}
