//! `raftkv wal` inspects the log of a store without modifying it.
//!
//! | command | shows |
//! |---|---|
//! | `dump` | all files and their records |
//! | `verify` | whether a store could start with this log, and would discard an incomplete write |
//! | `stats` | a summary, and the contents of each region |
//!
//! This uses the same code as the recovery of a store. The store must be stopped, since the files
//! would otherwise change, and can't be started until the command has finished. It's fine to run
//! this command several times at once.
//!
//! | exit code | meaning |
//! |---|---|
//! | 0 | the log is intact, except for a possible incomplete write at the end |
//! | 1 | the directory is in use, unreadable or not a data directory |
//! | 2 | invalid command line |
//! | 3 | the log is damaged or belongs to another store |

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use kv_db::persist::recovery;
use raft::{HardState, NodeId};
use raftstore::disk::{DirDisk, LockError, WriteRoute};
use raftstore::identity::{Identity, IdentityError, StoreFile};
use raftstore::wal::{
    GroupLog, InspectedGroup, InspectedRecord, InspectedSegment, Inspection, Record, StartVerdict,
    Torn, WalError,
};
use serde_json::{Value, json};

use super::directory::mixed_advice;
use super::packing::Packing;

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum WalAction {
    /// Show all records
    Dump,
    /// Check if the log is damaged
    Verify,
    /// Show a summary of the log and of each region
    Stats,
}

#[derive(Clone, Debug, PartialEq, Eq, clap::Args)]
pub struct WalArgs {
    /// Action to perform
    pub action: WalAction,
    /// Data directory of the store
    #[arg(value_name = "DIR")]
    pub data: PathBuf,
    /// Print one JSON value per line
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, thiserror::Error)]
enum Unread {
    #[error("{0} is not the data directory of a store{1}")]
    NoStore(PathBuf, String),
    #[error("{0} is in use by {1}. Stop the store first")]
    InUse(PathBuf, String),
    #[error("{0}: {1}")]
    Identity(PathBuf, IdentityError),
    #[error("{0}: {1}")]
    Io(PathBuf, io::Error),
    #[error("{0}")]
    Out(#[from] io::Error),
}

#[must_use]
pub(crate) fn run(args: &WalArgs) -> ExitCode {
    let mut out = io::BufWriter::new(io::stdout().lock());
    let shown = show(args, &mut out).and_then(|code| Ok(out.flush().map(|()| code)?));
    match shown {
        Ok(code) => ExitCode::from(code),
        // A command like `head` has seen enough.
        Err(Unread::Out(e)) if e.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(1),
        Err(e) => {
            super::output::remark(&format!("raftkv: {e}"));
            ExitCode::from(1)
        }
    }
}

fn show(args: &WalArgs, out: &mut dyn Write) -> Result<u8, Unread> {
    let (path, mut out) = (&args.data, LinePrinter { json: args.json, out });
    let io = |error| Unread::Io(path.clone(), error);
    if !path.is_dir() {
        return Err(Unread::NoStore(path.clone(), hint(path)));
    }
    let disk = DirDisk::open_with(path, WriteRoute::Written).map_err(io)?;
    let _lock = disk.lock_to_read().map_err(|error| match error {
        LockError::Held { owner } => Unread::InUse(path.clone(), owner),
        LockError::Io(error) => io(error),
    })?;
    let identity = match StoreFile::read(&disk) {
        Ok(Some(record)) => record.identity(),
        Ok(None) => return Err(Unread::NoStore(path.clone(), hint(path))),
        Err(IdentityError::Io(error)) => return Err(io(error)),
        Err(damaged @ IdentityError::Damaged(_)) => {
            conclude(&Err(damaged.to_string()), &mut out)?;
            return Ok(3);
        }
        Err(error) => return Err(Unread::Identity(path.clone(), error)),
    };
    let inspection = Inspection::open(&disk, &identity);
    if let (Ok(inspection), WalAction::Dump) = (&inspection, args.action) {
        dump(inspection, &mut out)?;
    }
    let explain = |error: &WalError| format!("{error}{}", mixed_advice(path).unwrap_or_default());
    let verdict = inspection
        .as_ref()
        .map_err(explain)
        .and_then(|inspection| inspection.verdict().map_err(|error| explain(&error)))
        .and_then(|verdict| {
            if args.action != WalAction::Verify {
                return Ok(verdict);
            }
            let groups = verdict.recovered.groups.iter();
            let log = groups.map(|(region, log)| (*region, log.compacted.index)).collect();
            recovery::check(&disk, &log).map(|()| verdict).map_err(|error| error.to_string())
        });
    if let (Ok(inspection), Ok(verdict), WalAction::Stats) = (&inspection, &verdict, args.action) {
        stats(&identity, inspection, verdict, &mut out)?;
    }
    conclude(&verdict, &mut out)?;
    Ok(if verdict.is_ok() { 0 } else { 3 })
}

/// Lists the stores if this is the directory of a cluster, or says how a file is packed.
pub(super) fn hint(path: &Path) -> String {
    // Opening a named pipe would block.
    let file = path.is_file().then(|| std::fs::File::open(path).ok()).flatten();
    if let Some(Packing { what, .. }) = file.as_ref().and_then(Packing::of) {
        return format!(
            ". It is {what}, so unpack it first. If it holds a backup, use `raftkv restore`"
        );
    }

    let entries = std::fs::read_dir(path).into_iter().flatten().flatten();
    let stores = entries.filter(|entry| entry.path().join("store").is_file());
    let mut stores: Vec<String> = stores.map(|entry| entry.path().display().to_string()).collect();
    stores.sort_unstable();
    if stores.is_empty() {
        String::new()
    } else {
        format!(". Use one of these: {}", stores.join(", "))
    }
}

/// Prints lines, either as text or as JSON.
struct LinePrinter<'a> {
    json: bool,
    out: &'a mut dyn Write,
}

impl LinePrinter<'_> {
    fn line(&mut self, text: String, value: Value) -> io::Result<()> {
        if self.json { writeln!(self.out, "{value}") } else { writeln!(self.out, "{text}") }
    }
}

/// Prints whether the log is intact, incomplete or unusable.
fn conclude(verdict: &Result<StartVerdict, String>, out: &mut LinePrinter<'_>) -> io::Result<()> {
    let recovered = match verdict {
        Ok(verdict) => &verdict.recovered,
        Err(why) => {
            return out
                .line(format!("unusable: {why}"), json!({ "verdict": "unusable", "reason": why }));
        }
    };
    let (records, bytes) = (recovered.records, recovered.bytes);
    let text = format!("intact: {records} records, {bytes} bytes");
    let Some(Torn { file, offset, bytes: torn }) = &recovered.torn else {
        return out.line(text, json!({ "verdict": "intact", "records": records, "bytes": bytes }));
    };
    out.line(
        format!("{text}. The incomplete write of {torn} bytes at offset {offset} of {file} will be discarded"),
        json!({
            "verdict": "incomplete", "records": records, "bytes": bytes,
            "torn": { "file": file, "offset": offset, "bytes": torn },
        }),
    )
}

fn dump(inspection: &Inspection, out: &mut LinePrinter<'_>) -> io::Result<()> {
    for segment in inspection.segments() {
        print_segment(&segment, out)?;
        let mut written = Ok(());
        inspection.records(&segment, &mut |shown| {
            if written.is_ok() {
                written = print_record(shown, out);
            }
        });
        written?;
    }
    Ok(())
}

fn print_segment(segment: &InspectedSegment<'_>, out: &mut LinePrinter<'_>) -> io::Result<()> {
    let InspectedSegment { name, file_bytes, header, end } = segment;
    let (first, watermark, salt) = (header.first, header.watermark, header.salt);
    let recycled = if header.recycled { ", used before" } else { "" };
    out.line(
        format!(
            "{name}: {file_bytes} bytes, from record {first}, durable up to {watermark}, salt \
             {salt:016x}{recycled}"
        ),
        json!({
            "segment": header.segment, "file": name, "file_bytes": file_bytes, "first": first.0,
            "watermark": watermark.0, "salt": salt, "recycled": header.recycled, "end": end,
        }),
    )
}

fn print_record(shown: &InspectedRecord, out: &mut LinePrinter<'_>) -> io::Result<()> {
    let InspectedRecord { record, groups } = shown;
    let Record { lsn, watermark, offset, .. } = record;
    let bytes = record.end() - offset;
    let mut text = format!("  {offset:>10} record {lsn}, {bytes} bytes, durable up to {watermark}");
    let (lines, groups): (Vec<_>, Vec<_>) = match groups {
        Ok(groups) => groups.iter().map(describe).unzip(),
        Err(why) => (vec![why.to_string()], vec![json!({ "undecodable": why.to_string() })]),
    };
    lines.iter().for_each(|line| text += &format!("\n             {line}"));
    out.line(
        text,
        json!({
            "record": lsn.0, "watermark": watermark.0, "offset": offset, "bytes": bytes,
            "groups": groups,
        }),
    )
}

/// Describes what a record contains for one region.
fn describe(group: &InspectedGroup) -> (String, Value) {
    let mut parts = Vec::new();
    let mut value = json!({
        "region": group.region.0, "carried": group.carried, "removed": group.remove,
        "runs": group.runs.iter().map(|run| json!({
            "term": run.term, "first": run.first, "count": run.count, "bytes": run.bytes,
        })).collect::<Vec<_>>(),
    });
    if let Some(HardState { term, vote, commit }) = group.hard_state {
        let name = vote.map_or("none".to_owned(), |vote| vote.to_string());
        parts.push(format!("term {term} vote {name} commit {commit}"));
        value["state"] = json!({ "term": term, "vote": vote.map(NodeId::get), "commit": commit });
    }
    if let Some(at) = group.reset {
        parts.push(format!("restarts after {at}"));
        value["reset"] = json!({ "term": at.term, "index": at.index });
    }
    for run in &group.runs {
        let last = run.first + u64::from(run.count) - 1;
        let carried = if group.carried { ", carried" } else { "" };
        let (first, term, bytes) = (run.first, run.term, run.bytes);
        parts.push(format!("entries {first}..={last} of term {term}, {bytes} bytes{carried}"));
    }
    if let Some(at) = group.compact {
        parts.push(format!("compacted up to {at}"));
        value["compact"] = json!({ "term": at.term, "index": at.index });
    }
    if group.remove {
        parts.push("removed".to_owned());
    }
    (format!("region {}: {}", group.region, parts.join("; ")), value)
}

fn stats(
    identity: &Identity,
    inspection: &Inspection,
    verdict: &StartVerdict,
    out: &mut LinePrinter<'_>,
) -> io::Result<()> {
    let segments = inspection.segments().count();
    let file_bytes: u64 = inspection.segments().map(|segment| segment.file_bytes).sum();
    let (store, cluster, live) = (identity.store, identity.cluster, verdict.live_bytes);
    out.line(
        format!(
            "store {store} of cluster {cluster}\n\
             {segments} segments, {file_bytes} bytes, of which {live} are live"
        ),
        json!({
            "store": store.0, "cluster": cluster.0, "segments": segments,
            "file_bytes": file_bytes, "live_bytes": live,
        }),
    )?;
    for (region, log) in &verdict.recovered.groups {
        let GroupLog { hard_state: HardState { term, vote, commit }, compacted, terms, last } = log;
        let (entries, terms) = (last.saturating_sub(compacted.index), terms.len());
        out.line(
            format!(
                "region {region}: {entries} entries of {terms} terms after {compacted}, last {last}, \
                 term {term}, commit {commit}"
            ),
            json!({
                "region": region.0, "term": term, "vote": vote.map(NodeId::get), "commit": commit,
                "compacted": compacted.index, "last": last, "entries": entries, "terms": terms,
            }),
        )?;
    }
    Ok(())
}
