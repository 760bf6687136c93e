//! Checks that a split, a merge or a move fits, and reserves the memory for it.
//!
//! The first automatic split always starts. So does that of a region of 1 MiB or more, if a store
//! without a vote in it has room, since a full store can only shed its data in pieces. Every store
//! holds the directory, so one without room holds back the splits of smaller regions everywhere.

use std::time::Duration;

use raft::Term;
use raftstore::store::RegionStatus;
use raftstore::{Region, RegionId, StoreId};

use super::Placement;
use super::stores::{NoRoom, Overview, Stores};
use crate::command::answer::Error;
use crate::command::step::Step;
use crate::directory::{Change, Row, Standing};

#[derive(Default)]
pub(super) struct Admitted {
    /// The stores at some recent time, with what has been admitted since. It has a term if this store
    /// was [in office](Placement::term_in_office).
    picture: Option<(Duration, Option<Term>, Stores)>,
    in_flight: InFlight,
}

/// The changes that the directory may not show yet, and when they were admitted.
type InFlight = Vec<(Duration, Change)>;

impl Placement {
    /// Reserves the memory for a step of the first region, if it is a split or a move. All of those
    /// pass through the leader of that region, so no two can count on the same memory.
    pub(crate) fn admit_step(&self, body: &[u8]) -> Result<(), Error> {
        let Ok(Some(Step::Directory(change))) = Step::decode(body) else { return Ok(()) };
        let (Change::Reserve { parent: region, .. } | Change::Place { region, .. }) = change else {
            return Ok(());
        };

        let first = self.context.status(RegionId::FIRST)?;
        self.term_in_office(&first).ok_or_else(|| self.router.leader.redirect(&first))?;
        self.with_room(region, |stores, in_flight, overview, row| {
            if in_flight.iter().any(|(_, it)| *it == change) {
                return Ok(());
            }
            match &change {
                Change::Place { stores: to, .. } => stores.admit_move(overview, row, to)?,
                _ => stores.admit_split(overview, row)?,
            }
            in_flight.push((overview.now, change));
            Ok(())
        })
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
        self.with_room(region, |all, _, overview, row| all.clone().admit_split(overview, row))
            .is_ok()
    }

    /// The same for a move.
    pub(crate) fn check_move(&self, region: RegionId, to: &[StoreId]) -> Result<(), Error> {
        self.with_room(region, |all, in_flight, overview, row| {
            let is_retry = in_flight.iter().any(|(_, change)| {
                matches!(change, Change::Place { region: id, stores, .. } if *id == region && stores == to)
            });
            if is_retry { Ok(()) } else { all.clone().admit_move(overview, row, to) }
        })
    }

    /// Reserves the memory for merging a region into its left neighbor.
    pub(crate) fn admit_merge(&self, region: RegionId) -> Result<(), Error> {
        self.with_room(region, |stores, _, overview, right| {
            let left = overview.directory.left_of(right);
            left.map_or(Ok(()), |left| stores.admit_merge(overview, left, right))
        })
    }

    /// Returns the term once this store leads the first region and has set its clock. Only then does
    /// its directory have all that earlier leaders have admitted.
    fn term_in_office(&self, first: &RegionStatus) -> Option<Term> {
        self.router.leader.stamp(first).map(|_| first.term)
    }

    /// Lets `admit` judge a change of a region. If there's no such region, the change will fail
    /// by itself.
    fn with_room(
        &self,
        region: RegionId,
        admit: impl FnOnce(&mut Stores, &mut InFlight, &Overview<'_>, &Row) -> Result<(), NoRoom>,
    ) -> Result<(), Error> {
        let status = self.context.status(RegionId::FIRST)?;
        let (term, first) = (self.term_in_office(&status), status.region);
        let Admitted { picture, in_flight } = &mut *self.admitted.lock();
        let (now, timing) = (self.context.now(), &self.context.timing);

        // A new picture takes a look at every region. One from an earlier term lacks what
        // other leaders have admitted since.
        picture.take_if(|(at, of, _)| *at + timing.pass <= now || *of != term);
        let (.., stores) = picture.get_or_insert_with(|| {
            // Apply the changes in flight to a copy, which refuses those that it already has.
            let mut directory = self.context.shared.directory.read().clone();
            in_flight.retain(|(at, change)| {
                now < *at + timing.timeout && directory.apply(change, &first).is_ok()
            });
            let health = self.context.health().lock().clone();
            (now, term, Stores::of(&self.overview_of(&first, &directory, &health)))
        });

        let directory = self.context.shared.directory.read();
        let health = self.context.health().lock();
        let Some(row) = directory.row(region) else { return Ok(()) };
        admit(stores, in_flight, &self.overview_of(&first, &directory, &health), row)
            .map_err(|lack| Error::Rejected(lack.to_string()))
    }
}
