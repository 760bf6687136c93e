//! Describes the requests of a simulated cluster and their answers for the lab.

use bytes::Bytes;
use kv_db::command::summary::StepSummary;
use kv_db::{Answer, Error, KvCallback, Op, OpResult, Request, Session};
use raft::NodeId;
use raftstore::{Refusal, StoreId, Unknown};

use crate::record::{ClientAnswer, LOCK, Recorder};

/// Records a request, and returns a callback that also records its answer.
pub(super) fn record_request(
    recorder: &Recorder,
    to: StoreId,
    request: &Request,
    callback: KvCallback,
) -> KvCallback {
    let Some(server) = NodeId::new(to.0) else { return callback };
    let number = recorder.asked(server, &describe_request(request));

    let (recorder, is_read) = (recorder.clone(), request.is_read_only());
    KvCallback::new(move |answer| {
        let (name, detail) = name_answer(&answer, is_read);
        recorder.queue_answer(number, name, detail);
        callback.answer(answer);
    })
}

/// Describes a request. Its entry in the log has the same text.
pub(super) fn describe_request(request: &Request) -> String {
    let ops = request.ops.iter().map(describe_op).collect::<Vec<_>>().join(", ");
    match request.session {
        Some(Session::Open) => "open a session".to_owned(),
        _ if ops.is_empty() => "no operation".to_owned(),
        Some(Session::Command { id, sequence }) => format!("{ops} (#{sequence} of session {id})"),
        None => ops,
    }
}

pub(super) fn describe_step(step: &StepSummary) -> String {
    match step {
        StepSummary::Lock { share, .. } => format!("{LOCK}{}", describe_request(share)),
        step => step.to_string(),
    }
}

fn describe_op(op: &Op) -> String {
    match op {
        Op::Put { key, value, .. } => format!("set {} {}", text(key), text(value)),
        Op::PutExpiring { key, value, .. } => {
            format!("set {} {} with expiry", text(key), text(value))
        }
        Op::Append { key, value, .. } => format!("append {} {}", text(key), text(value)),
        Op::Add { key, delta, .. } => format!("add {} {delta}", text(key)),
        Op::Delete { key, .. } => format!("del {}", text(key)),
        Op::ChangeStores { .. } => "admin command".to_owned(),
        other => {
            let name = format!("{other:?}").to_lowercase();
            let name = name.split(' ').next().unwrap_or_default();
            format!("{name} {}", other.key().map(|key| text(key)).unwrap_or_default())
                .trim_end()
                .to_owned()
        }
    }
}

/// Returns the start of a key or value, in hexadecimal unless it's text.
pub(super) fn text(bytes: &[u8]) -> String {
    const CHARS_MAX: usize = 24;

    let text = match std::str::from_utf8(bytes) {
        Ok(text) if !text.contains(char::is_control) => text.to_owned(),
        _ => format!("{:x}", Bytes::copy_from_slice(&bytes[..bytes.len().min(CHARS_MAX)])),
    };
    match text.char_indices().nth(CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

/// Returns the name of an answer, and what else the client learns from it.
pub(crate) fn name_answer(answer: &Answer, is_read: bool) -> (ClientAnswer, String) {
    let error = match answer {
        Ok(response) if is_read => return (ClientAnswer::Read, value(response.results.first())),
        Ok(response) => return (ClientAnswer::Done, outcome(&response.results)),
        Err(error) => error,
    };

    let (name, detail) = match error {
        Error::StaleCommand => (ClientAnswer::StaleCommand, ""),
        Error::Refused(Refusal::NotLeader { leader }) => {
            let hint = leader.map(|leader| format!("try n{}", leader.0));
            return (ClientAnswer::NotLeader, hint.unwrap_or_default());
        }
        Error::Unknown(Unknown::Overtaken) => {
            (ClientAnswer::Overtaken, "a snapshot has replaced the log")
        }
        Error::Unknown(Unknown::ShuttingDown) => (ClientAnswer::Stopped, "the store has stopped"),
        Error::Unknown(why) => return (ClientAnswer::Unknown, why.to_string()),
        Error::Refused(Refusal::EpochNotMatch { asked, current }) => {
            let (asked, current) = (asked.version, current.epoch.version);
            let detail = format!("it is for version {asked}, but the region has version {current}");
            return (ClientAnswer::EpochNotMatch, detail);
        }
        Error::Refused(refusal) => (ClientAnswer::Refused(variant(refusal)), ""),
        other if other.is_unknown() => return (ClientAnswer::Session, variant(other)),
        other => (ClientAnswer::Refused(variant(other)), ""),
    };
    (name, detail.to_owned())
}

/// Returns the number or the failure that a single write has resulted in.
fn outcome(results: &[OpResult]) -> String {
    match results {
        [OpResult::Integer(number)] => number.to_string(),
        [OpResult::Failed(why)] => why.to_string(),
        _ => String::new(),
    }
}

fn value(result: Option<&OpResult>) -> String {
    match result {
        Some(OpResult::Value(Some(value))) => text(value),
        Some(OpResult::Value(None)) => "no value".to_owned(),
        _ => String::new(),
    }
}

/// Returns the name of an enum's variant.
pub(super) fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphanumeric).collect()
}
