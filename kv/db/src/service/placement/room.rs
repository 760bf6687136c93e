//! Checks that a split, a merge or a move fits, and reserves the memory for it.
//!
//! The first automatic split always starts. So does that of a region of 1 MiB or more, if a store
//! without a vote in it has room, since a full store can only shed its data in pieces. Every store
//! holds the directory, so one without room holds back the splits of smaller regions everywhere.

use raftstore::{Region, RegionId};

use super::Placement;
use super::stores::{NoRoom, Overview, Stores};
use crate::command::answer::Error;
use crate::command::step::Step;
use crate::directory::{Change, Row, Standing};

impl Placement {
    /// Reserves the memory for a step of the first region, if it is a split. All splits pass through
    /// the leader of that region, so two of them can't count on the same memory.
    pub(crate) fn admit_step(&self, body: &[u8]) -> Result<(), Error> {
        match Step::decode(body) {
            Ok(Some(Step::Directory(Change::Reserve { parent, .. }))) => {
                self.admit(parent, Stores::admit_split)
            }
            _ => Ok(()),
        }
    }

    /// Checks a split in a cluster that has never split. That takes two, and the first can't be undone.
    pub(crate) fn admit_first_split(&self) -> Result<(), Error> {
        let first = self.context.status(RegionId::FIRST)?.region;
        if !first.end_key.is_empty() {
            return Ok(());
        }

        let row = Row::new(Region::clone(&first), Standing::Live, first.id);
        let admitted = self.overview(&first, |overview| {
            let mut stores = Stores::of(overview);
            (0..2).try_for_each(|_| stores.admit_split(overview, &row))
        });
        admitted.map_err(|lack| Error::Rejected(lack.to_string()))
    }

    /// Returns whether a split seems to fit, without reserving anything.
    pub(crate) fn has_room_to_split(&self, region: RegionId) -> bool {
        self.admit(region, |stores, overview, row| stores.clone().admit_split(overview, row))
            .is_ok()
    }

    /// Reserves the memory for a change of a region. If there's no such region, the change will fail
    /// by itself.
    pub(crate) fn admit(
        &self,
        region: RegionId,
        admit: impl FnOnce(&mut Stores, &Overview<'_>, &Row) -> Result<(), NoRoom>,
    ) -> Result<(), Error> {
        let first = self.context.status(RegionId::FIRST)?.region;
        let admitted = &mut *self.admitted.lock();
        // A new picture takes a look at every region.
        admitted.take_if(|(at, _)| *at + self.context.timing.pass <= self.context.now());
        let (_, stores) =
            admitted.get_or_insert_with(|| self.overview(&first, |it| (it.now, Stores::of(it))));

        let directory = self.context.shared.directory.read();
        let census = self.context.census().lock();
        let Some(row) = directory.row(region) else { return Ok(()) };
        admit(stores, &self.overview_of(&first, &directory, &census), row)
            .map_err(|lack| Error::Rejected(lack.to_string()))
    }
}
