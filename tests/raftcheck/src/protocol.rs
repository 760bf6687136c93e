//! The lines that a program reads and writes. `docs/raftcheck-protocol.md` defines them.
//!
//! Unknown fields are refused, since a mistyped one would otherwise look like a mistake in Raft.

use std::collections::BTreeMap;
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine};
use raftkv_node::{Op, Request, RoleKind, Status};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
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

/// The reply to [`Call::Hello`].
#[derive(Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct Hello {
    pub(crate) protocol: Option<u64>,
    pub(crate) election_ticks: u64,
    pub(crate) trusts_clocks: bool,
    pub(crate) has_disk: bool,
    pub(crate) snapshots: bool,
}

/// The reply to any other call.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Reply {
    pub(crate) effects: Option<Vec<Effect>>,
    pub(crate) status: Option<NodeStatus>,
    pub(crate) idle: Option<u64>,
    pub(crate) error: Option<String>,
    pub(crate) promise: Option<String>,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Effect {
    Send { to: u64, message: Box<RawValue> },
    Write { file: String, data: Data },
    Append { file: String, data: Data },
    Remove { file: String },
    Sync { file: String },
    Done { id: u64, result: Option<String> },
    NotApplied { id: u64, leader: Option<u64> },
    Unknown { id: u64 },
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct NodeStatus {
    term: u64,
    role: Role,
    commit: u64,
    /// Go writes an empty list as `null`. The field is required all the same.
    #[serde(deserialize_with = "Option::deserialize")]
    log: Option<Vec<u64>>,
    /// No run has more entries, and so no index can overflow.
    snapshot: Option<u32>,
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

impl Default for Hello {
    fn default() -> Hello {
        Hello {
            protocol: None,
            election_ticks: 20,
            trusts_clocks: false,
            has_disk: true,
            snapshots: false,
        }
    }
}

impl From<NodeStatus> for Status {
    fn from(NodeStatus { term, role, commit, log, snapshot }: NodeStatus) -> Status {
        let role = match role {
            Role::Follower => RoleKind::Follower,
            Role::PreCandidate => RoleKind::PreCandidate,
            Role::Candidate => RoleKind::Candidate,
            Role::Leader => RoleKind::Leader,
        };
        let status = Status::new(term, role, commit, log.unwrap_or_default());
        status.after_snapshot(snapshot.unwrap_or(0).into())
    }
}

impl Serialize for Data {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64_STANDARD.encode(&self.0))
    }
}

impl<'de> Deserialize<'de> for Data {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Data, D::Error> {
        let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
        let bytes = BASE64_STANDARD.decode(text);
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
