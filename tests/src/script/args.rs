//! Parses the arguments of commands.

use std::fmt::Display;
use std::str::FromStr;

use raft::NodeId;

use super::grammar::{Arg, Directive};
use super::suite::Fatal;

impl Directive {
    pub(super) fn word(&self, position: usize) -> Result<&str, Fatal> {
        let missing = || Fatal::misuse(format!("argument {} is missing", position + 1));
        Ok(&self.args.get(position).ok_or_else(missing)?.key)
    }

    pub(super) fn number<T: FromStr<Err: Display>>(&self, position: usize) -> Result<T, Fatal> {
        number(self.word(position)?)
    }

    pub(super) fn node(&self, position: usize) -> Result<NodeId, Fatal> {
        node(self.word(position)?)
    }

    pub(super) fn value(&self, key: &str) -> Result<&str, Fatal> {
        let arg = self.args.iter().find(|arg| arg.key == key);
        let value = arg.and_then(|arg| arg.values.first());
        value.map(String::as_str).ok_or_else(|| Fatal::new(format!("argument {key}= is missing")))
    }

    /// All arguments without a value, i.e. the node ids.
    pub(super) fn nodes(&self) -> Result<Vec<NodeId>, Fatal> {
        self.args.iter().filter(|arg| arg.is_bare()).map(|arg| node(&arg.key)).collect()
    }
}

impl Arg {
    pub(super) fn is_bare(&self) -> bool {
        self.values.is_empty()
    }
}

pub(super) fn number<T: FromStr<Err: Display>>(text: &str) -> Result<T, Fatal> {
    text.parse().map_err(|e| Fatal::new(format!("{text} is not a number: {e}")))
}

/// Parses `2`, or `n2` as the outputs and the lab call that server.
pub(super) fn server_number(text: &str) -> Result<u64, Fatal> {
    let wrong = |_| Fatal::misuse(format!("{text} is not a server such as 2 or n2"));
    text.strip_prefix(['n', 'N']).unwrap_or(text).parse().map_err(wrong)
}

pub(super) fn node(text: &str) -> Result<NodeId, Fatal> {
    NodeId::new(server_number(text)?).ok_or_else(|| Fatal::new("there is no node 0"))
}
