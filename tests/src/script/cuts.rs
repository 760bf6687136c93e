//! The links that `cut`, `partition` and `connect` change, in scripts of stores and of the core.

use std::collections::BTreeSet;

use super::grammar::{Arg, Directive};
use super::suite::Fatal;
use crate::record::words::list;

/// The directions in which all messages are lost.
#[derive(Debug, Default)]
pub(super) struct Cuts(BTreeSet<(u64, u64)>);

impl Cuts {
    pub(super) fn contains(&self, from: u64, to: u64) -> bool {
        self.0.contains(&(from, to))
    }

    pub(super) fn links(&self) -> Vec<(u64, u64)> {
        self.0.iter().copied().collect()
    }

    /// Executes one of the commands, and describes its effect. `resolve` finds a server by name.
    pub(super) fn change(
        &mut self,
        directive: &Directive,
        servers: &[u64],
        resolve: impl Fn(&str) -> Result<u64, Fatal>,
    ) -> Result<String, Fatal> {
        let is_repair = directive.command == "connect";
        if let Some((from, to)) = directive.word(0)?.split_once("->") {
            let (from, to) = (resolve(from)?, resolve(to)?);
            self.set([(from, to)], is_repair);
            let fate = if is_repair { "arrive again" } else { "are lost from now on" };
            return Ok(format!("Messages from n{from} to n{to} {fate}"));
        }

        let names = directive.read(Arg::is_bare);
        let mut side = names.map(|arg| resolve(&arg.key)).collect::<Result<Vec<_>, _>>()?;
        let others = match directive.command.as_str() {
            "partition" => servers.iter().copied().filter(|id| !side.contains(id)).collect(),
            _ => side.split_off(side.len().min(1)),
        };
        if side.is_empty() || others.is_empty() {
            return Ok("No link changes, since no server is on the other side".to_owned());
        }

        let links = side.iter().flat_map(|a| others.iter().flat_map(|b| [(*a, *b), (*b, *a)]));
        self.set(links, is_repair);

        let names = |ids: &[u64]| list(&ids.iter().map(|id| format!("n{id}")).collect::<Vec<_>>());
        let verb = if side.len() == 1 { "is" } else { "are" };
        Ok(match is_repair {
            true => format!("{} reaches {} again", names(&side), names(&others)),
            false => format!("{} {verb} cut off from {}", names(&side), names(&others)),
        })
    }

    fn set(&mut self, links: impl IntoIterator<Item = (u64, u64)>, is_repair: bool) {
        match is_repair {
            true => links.into_iter().for_each(|link| _ = self.0.remove(&link)),
            false => self.0.extend(links),
        }
    }
}
