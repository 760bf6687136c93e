//! The lines that a program reads and writes. `docs/testing/raftcheck.md` defines them.
//!
//! Unknown fields are refused, since a mistyped one would otherwise look like a mistake in Raft.
//! But JSON libraries differ in how they print nothing, so a missing field, `null` and an empty value
//! all mean the same.

use std::collections::BTreeMap;
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine};
use raftkv_node::{Op, Request, RoleKind, Status};
use serde::de::{DeserializeOwned, Error};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::Value;
use serde_json::value::RawValue;

pub(crate) const VERSION: u64 = 1;

/// A call, and the ticks that the node has asked to skip and must make up for first.
#[derive(Serialize)]
pub(crate) struct Line<'a> {
    #[serde(flatten)]
    pub(crate) call: &'a Call<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) skipped: Option<u64>,
}

#[derive(Serialize)]
#[serde(tag = "call", rename_all = "snake_case")]
pub(crate) enum Call<'a> {
    Hello {
        protocol: u64,
    },
    Start {
        id: u64,
        peers: Vec<u64>,
        seed: u64,
        log_limit: Option<u64>,
        files: BTreeMap<String, Data>,
    },
    Tick,
    Receive {
        from: u64,
        message: &'a RawValue,
    },
    Request {
        id: u64,
        client: u64,
        number: u64,
        op: &'static str,
        key: &'a str,
        value: Option<&'a str>,
    },
}

/// What a program declares in its reply to [`Call::Hello`].
pub(crate) struct Hello {
    pub(crate) election_ticks: u64,
    pub(crate) trusts_clocks: bool,
    pub(crate) has_disk: bool,
    pub(crate) snapshots: bool,
}

/// The reply to any call, since a program may print one struct for all.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Reply {
    #[serde(deserialize_with = "or_empty")]
    pub(crate) effects: Vec<OneEffect>,
    #[serde(deserialize_with = "or_empty")]
    pub(crate) status: NewStatus,
    #[serde(deserialize_with = "or_empty")]
    pub(crate) idle: u64,
    #[serde(deserialize_with = "or_null")]
    pub(crate) error: String,
    #[serde(deserialize_with = "or_null")]
    pub(crate) promise: String,
    #[serde(deserialize_with = "or_empty")]
    pub(crate) entry: u32,

    protocol: Option<u64>,
    election_ticks: Option<u64>,
    trusts_clocks: Option<bool>,
    has_disk: Option<bool>,
    snapshots: Option<bool>,
}

/// An object with one effect. It may also have the names of the others, without values.
pub(crate) struct OneEffect(pub(crate) Effect);

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Effect {
    Send {
        to: u64,
        message: Box<RawValue>,
    },
    Write {
        file: String,
        #[serde(default, deserialize_with = "or_empty")]
        data: Data,
    },
    Append {
        file: String,
        #[serde(default, deserialize_with = "or_empty")]
        data: Data,
    },
    Remove {
        file: String,
    },
    Sync {
        file: String,
    },
    Done {
        id: u64,
        result: Option<String>,
    },
    NotApplied {
        id: u64,
        leader: Option<u64>,
    },
    Unknown {
        id: u64,
    },
}

/// `None` if the status hasn't changed.
#[derive(Default, Deserialize)]
#[serde(try_from = "NodeStatus")]
pub(crate) struct NewStatus(pub(crate) Option<Status>);

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NodeStatus {
    term: Option<u64>,
    #[serde(deserialize_with = "or_empty")]
    role: Option<Role>,
    commit: Option<u64>,
    /// `None` if the field is missing.
    #[serde(deserialize_with = "some_or_empty")]
    log: Option<Vec<u64>>,
    /// No run has more entries, and so no index can overflow.
    snapshot: Option<u32>,
    #[serde(deserialize_with = "or_empty")]
    applied: u32,
    #[serde(deserialize_with = "or_empty")]
    on_disk: bool,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum Role {
    Follower,
    PreCandidate,
    Candidate,
    Leader,
}

/// The bytes of a file, as Base64.
#[derive(Default)]
pub(crate) struct Data(pub(crate) Vec<u8>);

/// A message between nodes, exactly as its sender wrote it.
#[derive(Clone)]
pub(crate) struct Message(pub(crate) Rc<RawValue>);

impl<'a> Call<'a> {
    pub(crate) fn request(request: &'a Request) -> Call<'a> {
        let (op, key, value) = match &request.op {
            Op::Get { key } => ("get", key, None),
            Op::Put { key, value } => ("put", key, Some(value.as_str())),
            Op::Delete { key } => ("delete", key, None),
            Op::Append { key, value } => ("append", key, Some(value.as_str())),
        };
        let Request { id, client, number, .. } = *request;
        Call::Request { id, client, number, op, key, value }
    }

    pub(crate) fn name(&self) -> &'static str {
        match self {
            Call::Hello { .. } => "hello",
            Call::Start { .. } => "start",
            Call::Tick => "tick",
            Call::Receive { .. } => "receive",
            Call::Request { .. } => "request",
        }
    }
}

impl Reply {
    pub(crate) fn is_error(&self) -> bool {
        !(self.error.trim().is_empty() && self.promise.trim().is_empty())
    }

    /// Reads this as the reply to `hello`. An error continues a sentence about the program.
    pub(crate) fn hello(&self) -> Result<Hello, String> {
        if self.protocol != Some(VERSION) {
            return Err(format!(
                "must reply to `hello` with \"protocol\": {VERSION}, the only version that this raftcheck knows"
            ));
        }
        let election_ticks = match self.election_ticks {
            None | Some(0) => 20,
            Some(ticks @ ..=10_000) => ticks,
            Some(_) => return Err("must declare 1 to 10,000 `election_ticks`".to_owned()),
        };
        Ok(Hello {
            election_ticks,
            trusts_clocks: self.trusts_clocks.unwrap_or(false),
            has_disk: self.has_disk.unwrap_or(true),
            snapshots: self.snapshots.unwrap_or(false),
        })
    }
}

impl TryFrom<NodeStatus> for NewStatus {
    type Error = &'static str;

    /// A field may only be missing if it can be empty. Otherwise, it was forgotten.
    fn try_from(status: NodeStatus) -> Result<NewStatus, &'static str> {
        let NodeStatus { term, role, commit, log, snapshot, applied, on_disk } = status;
        let (commit, snapshot) = (commit.unwrap_or(0), snapshot.unwrap_or(0).into());
        let role = match role {
            Some(Role::Follower) => RoleKind::Follower,
            Some(Role::PreCandidate) => RoleKind::PreCandidate,
            Some(Role::Candidate) => RoleKind::Candidate,
            Some(Role::Leader) => RoleKind::Leader,
            None if term.unwrap_or(0) == 0 && commit == 0 => return Ok(NewStatus(None)),
            None => return Err("`status` lacks its `role`"),
        };
        if term.is_none() && matches!(role, RoleKind::Candidate | RoleKind::Leader) {
            return Err("`status` lacks its `term`");
        } else if log.is_none() && commit > snapshot {
            return Err("`status` lacks its `log`");
        }

        let status = Status::new(term.unwrap_or(0), role, commit, log.unwrap_or_default());
        let status = status.with_details(applied.into(), on_disk);
        Ok(NewStatus(Some(status.after_snapshot(snapshot))))
    }
}

impl<'de> Deserialize<'de> for OneEffect {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<OneEffect, D::Error> {
        let text = <&RawValue>::deserialize(deserializer)?.get();
        let effect = serde_json::from_str(text).or_else(|why| {
            let mut fields: BTreeMap<String, &RawValue> = serde_json::from_str(text)?;
            fields.retain(|_, it| !serde_json::from_str(it.get()).is_ok_and(|it| is_zero(&it)));
            match fields.len() {
                0 => Err(why),
                1 => serde_json::from_str(&serde_json::to_string(&fields)?),
                _ => {
                    Err(serde_json::Error::custom("an item of `effects` has more than one effect"))
                }
            }
        });
        effect.map(OneEffect).map_err(D::Error::custom)
    }
}

/// Returns whether a value is what Go prints for a field that was never set.
fn is_zero(value: &Value) -> bool {
    match value {
        Value::Object(fields) => fields.values().all(is_zero),
        _ => value.is_null() || *value == 0 || *value == "",
    }
}

/// Lua prints an empty list as `{}`, and PHP an empty object as `[]`.
fn or_empty<'de, D: Deserializer<'de>, T: DeserializeOwned + Default>(
    from: D,
) -> Result<T, D::Error> {
    match <&RawValue>::deserialize(from)?.get() {
        "null" | r#""""# | "[]" | "{}" => Ok(T::default()),
        text => serde_json::from_str(text).map_err(D::Error::custom),
    }
}

fn some_or_empty<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Vec<u64>>, D::Error> {
    or_empty(from).map(Some)
}

/// Unlike [`or_empty`], this refuses `{}`, which Go and JavaScript print for an actual error.
fn or_null<'de, D: Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    let text = Option::deserialize(from);
    text.map(Option::unwrap_or_default)
        .map_err(|_| D::Error::custom("`error` and `promise` must be strings"))
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Data, D::Error> {
        let bytes = BASE64_STANDARD.decode(String::deserialize(deserializer)?);
        bytes.map(Data).map_err(|why| D::Error::custom(format!("`data` isn't Base64: {why}")))
    }
}

/// Reports name a message after the start of this text, so its `type` comes first.
impl std::fmt::Debug for Message {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        #[derive(Deserialize)]
        struct Typed {
            #[serde(alias = "Type")]
            r#type: String,
        }

        if let Ok(Typed { r#type }) = serde_json::from_str(self.0.get()) {
            // A name ends at any other character.
            write!(f, "{} ", r#type.replace(|it: char| !it.is_alphanumeric(), "_"))?;
        }
        f.write_str(self.0.get())
    }
}
