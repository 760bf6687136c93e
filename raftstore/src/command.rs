//! The header of a command in the log.
//!
//! Each command contains the region and epoch it was proposed for. They are checked when it's
//! proposed and once more when it's applied, since the region may have changed in between. The
//! checksum is computed once, and protects the command all the way to the state machine.
//!
//! | bytes | field |
//! |---|---|
//! | 1 | version, 1 |
//! | 1 | kind: 0 application, 1 compact log, 2 check state |
//! | 2 | zero |
//! | 4 | CRC-32 of all other bytes |
//! | 8 | region |
//! | 8 | epoch: version |
//! | 8 | epoch: conf_ver |
//! | … | body |
//!
//! The empty entries of new leaders (§8) don't have this header. [`Content`] tells all kinds of
//! entries apart.

mod admin;

use std::sync::LazyLock;

use bytes::{BufMut, Bytes, BytesMut};
use crc32fast::Hasher;
use parking_lot::Mutex;
use raft::{Entry, EntryKind, Index};

use crate::codec::{CodecError, ENTRY_BYTES_MAX};
use crate::region::{Epoch, RegionId, StoreId};

pub use admin::{AdminCommand, AdminOutcome, Content};

pub const COMMAND_FORMAT: u8 = 1;

pub const HEADER_BYTES: usize = 32;

const COMPACT_LOG: u8 = 1;
const CHECK_STATE: u8 = 2;

pub const BODY_BYTES_MAX: usize = ENTRY_BYTES_MAX - HEADER_BYTES;

/// The type of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommandKind {
    /// For the application's state machine.
    Application,
    /// All entries up to a given index can be removed from the log (§7). The state machine only has
    /// to pass this on in `Effects::compact`.
    CompactLog,
    /// A [`StateCheck`]. Has no effect on the state machine.
    CheckState,
}

/// A step in comparing the states of all stores. Encoded as the store's id, which is 0 for `Begin`,
/// and two numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StateCheck {
    /// Starts a check. Stores whose latest supported version is `version` hash their state as of
    /// this entry, since other versions could calculate different hashes.
    Begin { version: u64 },
    /// A store's hash of its state as of entry `at`.
    Hash { store: StoreId, at: Index, hash: u64 },
}

const STATE_CHECK_BYTES: usize = 24;

impl StateCheck {
    /// Returns the step contained in an entry, if any. For almost all other entries, looking at the
    /// length is enough.
    pub(crate) fn find(data: &[u8]) -> Option<StateCheck> {
        let is_likely = data.len() == HEADER_BYTES + STATE_CHECK_BYTES && data[1] == CHECK_STATE;
        let command = is_likely.then(|| Command::decode(data))?.ok()?;
        command.state_check().ok()
    }

    #[must_use]
    pub fn encode(self, region: RegionId, epoch: Epoch) -> Bytes {
        let numbers = match self {
            StateCheck::Begin { version } => [0, version, 0],
            StateCheck::Hash { store, at, hash } => [store.0, at, hash],
        };
        encode(region, epoch, CommandKind::CheckState, &numbers.map(u64::to_le_bytes).concat())
    }
}

/// A decoded command, borrowed from the log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Command<'a> {
    pub region: RegionId,
    /// At the time of the proposal.
    pub epoch: Epoch,
    pub kind: CommandKind,
    pub body: &'a [u8],
}

impl Command<'_> {
    /// Decodes a command. Whether this fails depends on the command alone, so the result is the
    /// same on all stores.
    pub fn decode(data: &[u8]) -> Result<Command<'_>, CodecError> {
        let cut_short = CodecError::Truncated { what: "envelope of a command" };
        let (head, rest) = data.split_first_chunk::<8>().ok_or(cut_short)?;
        let (place, body) = rest.split_first_chunk::<24>().ok_or(cut_short)?;
        let [version, kind, _, _, sum @ ..] = *head;
        if version != COMMAND_FORMAT {
            return Err(CodecError::invalid("version of a command", version));
        }
        if u32::from_le_bytes(sum) != checksum(&head[..4], rest) {
            return Err(CodecError::Checksum { what: "a command" });
        }
        let [region, version, conf_ver] = numbers(place);
        Ok(Command {
            region: RegionId(region),
            epoch: Epoch { version, conf_ver },
            kind: match kind {
                0 => CommandKind::Application,
                COMPACT_LOG => CommandKind::CompactLog,
                CHECK_STATE => CommandKind::CheckState,
                _ => return Err(CodecError::invalid("kind of a command", kind)),
            },
            body,
        })
    }

    /// Returns the index of a [`CommandKind::CompactLog`].
    pub fn compact_index(&self) -> Result<Index, CodecError> {
        match self.body.split_first_chunk() {
            Some((index, [])) => Ok(u64::from_le_bytes(*index)),
            Some((_, rest)) => {
                Err(CodecError::Trailing { what: "a compaction", bytes: rest.len() })
            }
            None => Err(CodecError::Truncated { what: "index of a compaction" }),
        }
    }

    /// Returns the body of a [`CommandKind::CheckState`].
    pub fn state_check(&self) -> Result<StateCheck, CodecError> {
        let numbers = self.body.try_into().map(numbers);
        match numbers.map_err(|_| CodecError::Malformed { what: "a check of the state" })? {
            [0, version, _] => Ok(StateCheck::Begin { version }),
            [store, at, hash] => Ok(StateCheck::Hash { store: StoreId(store), at, hash }),
        }
    }
}

/// Returns true for a compaction or a step of a state check, which leave the state as it is.
pub(crate) fn is_housekeeping(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
        && matches!(entry.data.get(1), Some(&(COMPACT_LOG | CHECK_STATE)))
}

fn numbers(bytes: &[u8; 24]) -> [u64; 3] {
    let mut numbers = [0; 3];
    for (number, bytes) in numbers.iter_mut().zip(bytes.as_chunks().0) {
        *number = u64::from_le_bytes(*bytes);
    }
    numbers
}

/// Encodes a command with a single allocation.
#[must_use]
pub fn encode(region: RegionId, epoch: Epoch, kind: CommandKind, body: &[u8]) -> Bytes {
    let mut out = BytesMut::with_capacity(HEADER_BYTES + body.len());
    encode_into(&mut out, region, epoch, kind, body);
    out.freeze()
}

/// Memory that small commands share, which saves an allocation for each.
///
/// Any of them keeps all of it alive. So they must end at about the same time, as the entries of the
/// first region do. With more regions, a stuck one could pin a chunk with each entry.
#[derive(Debug, Default)]
pub(crate) struct Chunk(Mutex<BytesMut>);

impl Chunk {
    const BYTES: usize = 16 << 10;

    /// Encodes a command for the state machine.
    pub(crate) fn encode(&self, region: RegionId, epoch: Epoch, body: &[u8]) -> Bytes {
        let (kind, len) = (CommandKind::Application, HEADER_BYTES + body.len());
        match region {
            RegionId::FIRST => self.write(len, |out| encode_into(out, region, epoch, kind, body)),
            _ => encode(region, epoch, kind, body),
        }
    }

    /// Returns what `put` writes into an empty buffer, which has room for `len` bytes.
    pub(crate) fn write(&self, len: usize, put: impl FnOnce(&mut BytesMut)) -> Bytes {
        let Some(mut chunk) = (len <= Chunk::BYTES / 16).then(|| self.0.try_lock()).flatten()
        else {
            let mut out = BytesMut::with_capacity(len);
            put(&mut out);
            return out.freeze();
        };

        if chunk.capacity() < len {
            *chunk = BytesMut::with_capacity(Chunk::BYTES);
        }
        put(&mut chunk);
        chunk.split().freeze()
    }
}

/// `out` must be empty.
fn encode_into(out: &mut BytesMut, region: RegionId, epoch: Epoch, kind: CommandKind, body: &[u8]) {
    let kind = match kind {
        CommandKind::Application => 0,
        CommandKind::CompactLog => COMPACT_LOG,
        CommandKind::CheckState => CHECK_STATE,
    };
    out.put_slice(&[COMMAND_FORMAT, kind, 0, 0, 0, 0, 0, 0]);
    out.put_u64_le(region.0);
    out.put_u64_le(epoch.version);
    out.put_u64_le(epoch.conf_ver);
    out.put_slice(body);
    let sum = checksum(&out[..4], &out[8..]);
    out[4..8].copy_from_slice(&sum.to_le_bytes());
}

/// Encodes a command that lets all stores truncate their logs up to `index`.
#[must_use]
pub fn encode_compact_log(region: RegionId, epoch: Epoch, index: Index) -> Bytes {
    encode(region, epoch, CommandKind::CompactLog, &index.to_le_bytes())
}

fn checksum(before: &[u8], after: &[u8]) -> u32 {
    // Nearly all commands begin like this, and a hasher takes a while to set up.
    const USUAL: [u8; 4] = [COMMAND_FORMAT, 0, 0, 0];
    static AFTER_USUAL: LazyLock<Hasher> = LazyLock::new(|| begin(&USUAL));
    fn begin(bytes: &[u8]) -> Hasher {
        let mut hasher = Hasher::new();
        hasher.update(bytes);
        hasher
    }

    let mut hasher = if before == USUAL { AFTER_USUAL.clone() } else { begin(before) };
    hasher.update(after);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    const EPOCH: Epoch = Epoch { version: 2, conf_ver: 5 };

    fn example() -> Bytes {
        encode(RegionId(7), EPOCH, CommandKind::Application, b"body")
    }

    /// Existing logs must remain readable. If you need to change the expected bytes, add a new
    /// format version instead.
    #[test]
    fn golden_bytes() {
        let mut expected = vec![1, 0, 0, 0, 0x66, 0x76, 0x58, 0x44];
        expected.extend([7, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend([2, 0, 0, 0, 0, 0, 0, 0, 5, 0, 0, 0, 0, 0, 0, 0]);
        expected.extend(b"body");
        assert_eq!(example(), expected);
    }

    #[test]
    fn only_small_commands_of_the_first_region_share_a_chunk() {
        for (region, len, shares) in [(1, 256, true), (1, 2000, false), (2, 256, false)] {
            let (chunk, region, body) = (Chunk::default(), RegionId(region), vec![7; len]);
            let all: Vec<Bytes> = (0..100).map(|_| chunk.encode(region, EPOCH, &body)).collect();
            let alone = encode(region, EPOCH, CommandKind::Application, &body);
            assert!(
                all.iter().all(|it| *it == alone && it.is_unique() != shares),
                "{region} {len}"
            );
        }
    }

    #[test]
    fn a_command_round_trips_without_a_copy() {
        let data = example();
        let command = Command::decode(&data).expect("just encoded");
        let kind = CommandKind::Application;
        let expected = Command { region: RegionId(7), epoch: EPOCH, kind, body: b"body" };
        assert_eq!(command, expected);
        assert!(data.as_ptr_range().contains(&command.body.as_ptr()));
    }

    #[test]
    fn compact_log_carries_its_index() {
        let data = encode_compact_log(RegionId(1), EPOCH, 77);
        let command = Command::decode(&data).expect("valid");
        assert_eq!(command.kind, CommandKind::CompactLog);
        assert_eq!(command.compact_index(), Ok(77));
        let data = example();
        let other = Command::decode(&data).expect("valid");
        assert!(other.compact_index().is_err(), "four bytes are not an index");
    }

    #[test]
    fn steps_of_a_state_check_round_trip() {
        let hash = StateCheck::Hash { store: StoreId(3), at: 77, hash: u64::MAX };
        for step in [StateCheck::Begin { version: 2 }, hash] {
            assert_eq!(StateCheck::find(&step.encode(RegionId(1), EPOCH)), Some(step));
        }
        assert_eq!(StateCheck::find(&example()), None);
        let same_length = encode(RegionId(1), EPOCH, CommandKind::Application, &[0; 24]);
        assert_eq!(StateCheck::find(&same_length), None);
    }

    #[test]
    fn every_flipped_bit_is_noticed() {
        let good = example();
        for bit in 0..good.len() * 8 {
            let mut bad = good.to_vec();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Command::decode(&bad).is_err(), "bit {bit}");
        }
        for len in 0..good.len() {
            assert!(Command::decode(&good.slice(..len)).is_err(), "{len} bytes");
        }
    }

    #[test]
    fn the_error_names_an_unknown_kind_or_version() {
        let sealed = |version: u8, kind: u8| {
            let mut data = example().to_vec();
            (data[0], data[1]) = (version, kind);
            let sum = checksum(&data[..4], &data[8..]);
            data[4..8].copy_from_slice(&sum.to_le_bytes());
            Command::decode(&data).map(|command| command.kind)
        };
        assert_eq!(sealed(2, 0), Err(CodecError::invalid("version of a command", 2u8)));
        assert_eq!(sealed(1, 9), Err(CodecError::invalid("kind of a command", 9u8)));
    }
}
