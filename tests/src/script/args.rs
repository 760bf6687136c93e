//! Parses the arguments of commands.

use std::fmt::Display;
use std::str::FromStr;

use raft::NodeId;

use super::grammar::{Arg, Directive};
use super::suite::Fatal;

impl Directive {
    pub(super) fn word(&self, position: usize) -> Result<&str, Fatal> {
        let missing = || Fatal::misuse(format!("argument {} is missing", position + 1));
        let arg = self.args.get(position).ok_or_else(missing)?;
        arg.is_read.update(|was| was || arg.is_bare());
        Ok(&arg.key)
    }

    pub(super) fn number<T: FromStr<Err: Display>>(&self, position: usize) -> Result<T, Fatal> {
        number(self.word(position)?)
    }

    pub(super) fn node(&self, position: usize) -> Result<NodeId, Fatal> {
        node(self.word(position)?)
    }

    pub(super) fn value(&self, key: &str) -> Result<&str, Fatal> {
        let arg = self.args.iter().find(|arg| arg.key == key && !arg.is_bare());
        let arg = arg.ok_or_else(|| Fatal::new(format!("argument {key}= is missing")))?;
        arg.is_read.update(|was| was || arg.values.len() == 1);
        Ok(&arg.values[0])
    }

    /// The values of all arguments with this key.
    pub(super) fn values(&self, key: &str) -> impl Iterator<Item = &String> {
        self.read(move |arg| arg.key == key && !arg.is_bare()).flat_map(|arg| &arg.values)
    }

    /// All arguments without a value, i.e. the node ids.
    pub(super) fn nodes(&self) -> Result<Vec<NodeId>, Fatal> {
        self.read(Arg::is_bare).map(|arg| node(&arg.key)).collect()
    }

    /// The arguments for which `is_wanted` is true. The caller must use them.
    pub(super) fn read(&self, is_wanted: impl Fn(&Arg) -> bool) -> impl Iterator<Item = &Arg> {
        self.args.iter().filter(move |arg| is_wanted(arg)).inspect(|arg| arg.is_read.set(true))
    }

    /// Fails if the command has ignored an argument, other than a comment at the end.
    pub(super) fn check_read(&self) -> Result<(), Fatal> {
        let unread = self.args.iter().find(|arg| !arg.is_read.get());
        let Some(arg) = unread.filter(|arg| !arg.key.starts_with('#')) else { return Ok(()) };
        let values = match &arg.values[..] {
            [] => String::new(),
            [value] => format!("={value}"),
            values => format!("=({})", values.join(",")),
        };
        Err(Fatal::misuse(format!("`{}{values}` would have no effect", arg.key)))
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
