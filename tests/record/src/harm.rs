//! Finds harm that shows in a picture of the servers: two leaders in one term, or a lost write.
//!
//! The simulator's oracles stop a run at the cause, such as a second vote. A lesson needs the effect.

use raft::RoleKind;

use super::answers::Placed;
use super::view::ServerView;
use super::{Recorder, Recording, entry_name};

impl Recorder {
    /// Describes the harm after the last event, if there is any.
    pub fn harm(&self) -> Option<String> {
        let recording = self.recording.lock();
        let mut acknowledged = recording.requests.acknowledged.iter();
        recording.two_leaders().or_else(|| acknowledged.find_map(|it| recording.loss_of(*it)))
    }
}

impl Recording {
    fn two_leaders(&self) -> Option<String> {
        let leaders = || self.servers.iter().filter(|(_, it)| it.role == Some(RoleKind::Leader));
        leaders().find_map(|(one, ServerView { term, .. })| {
            let (other, _) = leaders()
                .find(|(id, view)| *id > one && id.region == one.region && view.term == *term)?;
            Some(format!("{:?} and {:?} both lead term {term}", one.store, other.store))
        })
    }

    /// A write is lost once a majority has another entry in its place, and one has committed that.
    fn loss_of(&self, Placed { region, at, .. }: Placed) -> Option<String> {
        let views = || self.servers.iter().filter(|(id, _)| id.region == region).map(|(_, it)| it);
        let differs =
            |view: &&ServerView| view.log.term_at(at.index).is_some_and(|it| it != at.term);
        let is_lost = views().filter(differs).any(|view| view.commit >= at.index)
            && views().filter(differs).count() * 2 > views().count();
        if !is_lost {
            return None;
        }

        let (write, index) = (self.entries.get(&entry_name(region, at))?, at.index);
        Some(format!("the acknowledged write \"{write}\" is lost: entry {index} is overwritten"))
    }
}
