//! What a store tells operators about the cluster. It is true, or marked as old.

use std::time::Duration;

use raftstore::store::RegionStatus;
use raftstore::{Region, RegionId, StoreId};

use super::Placement;
use crate::command::Cf;
use crate::directory::{Directory, Zone};
use crate::service::context::life::Doubt;
use crate::service::health::table::{HealthTable, Trouble};
use crate::service::placement::planner;
use crate::service::placement::stores::{Shortage, Stores};

/// A region as one store knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct RegionInfo {
    /// With the members that its leader has last reported.
    pub region: Region,
    /// The stores that should have it. They differ from its members during a move.
    pub wanted: Vec<StoreId>,
    /// `None` if it has none, or none that this store hears. Like the following fields, this is a
    /// hint from the beats, and may be some seconds old.
    pub leader: Option<StoreId>,
    /// The memory that its keys and values take.
    pub bytes: Option<u64>,
    pub keys: Option<u64>,
    /// Members that don't respond, have no data yet, or lag.
    pub pending: Vec<StoreId>,
    /// Set if the range, the members or the size may be outdated: for this long, the region has had
    /// no leader, or this store has been unable to follow the directory.
    pub age: Option<Duration>,
    /// Of the voters, in the order of their stores. Empty if no store has a zone.
    pub zones: Vec<Option<Zone>>,
    /// A zone with several voters, if the others are no majority, or if another zone has none.
    pub crowded: Option<Zone>,
    /// The number of its voters that are still in the cluster, and the number that it should have.
    /// Only set if some are missing.
    pub copies: Option<(u64, u64)>,
}

impl RegionInfo {
    #[must_use]
    pub fn new(region: Region, wanted: Vec<StoreId>) -> RegionInfo {
        RegionInfo {
            region,
            wanted,
            leader: None,
            bytes: None,
            keys: None,
            pending: Vec::new(),
            age: None,
            zones: Vec::new(),
            crowded: None,
            copies: None,
        }
    }
}

/// A store as another one knows it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct StoreHealth {
    pub id: StoreId,
    pub zone: Option<Zone>,
    /// It has no zone, although other stores do.
    pub lacks_zone: bool,
    pub trouble: Option<Trouble>,
    /// The memory that it uses, and its limit. `None` if it is silent, or has yet to measure it.
    pub memory: Option<(u64, u64)>,
    /// The entries that it lacks in regions other than the first.
    pub behind: u64,
    /// The same for the first region, as of its leader's last beat.
    pub behind_in_first: u64,
    /// The regions other than the first that name it.
    pub regions: usize,
    /// What keeps a store that is leaving or dead from losing its regions. For any other, what it
    /// lacks for a replica or a split that is due.
    pub shortage: Option<Shortage>,
    /// Why the majority that it lacks may not be lost.
    pub(crate) doubt: Option<Doubt>,
}

impl Placement {
    pub(crate) fn regions(&self) -> Vec<RegionInfo> {
        let Some(first) = self.context.host.status(RegionId::FIRST) else { return Vec::new() };
        let size = self.context.with_data(RegionId::FIRST, |data| {
            (Some(data.client_bytes()), Some(data.count(Cf::Default, b"", b"")))
        });
        let staying = first.region.peers.iter().filter(|peer| !peer.is_leaving);
        let staying: Vec<StoreId> = staying.map(|peer| peer.store).collect();

        self.context.with_latest(|directory| {
            // Requests need the original.
            let health = self.context.health().lock().clone();
            let describe = |info: RegionInfo| {
                let copies = copies_if_few(&info.region, &first.region);
                self.describe(RegionInfo { copies, ..info }, &staying, directory, &health)
            };

            let mut head = describe(RegionInfo::new(Region::clone(&first.region), staying.clone()));
            (head.leader, (head.bytes, head.keys)) = (self.first_leader(&first), size);
            // The status is only updated on each tick, so it may not show the first split yet.
            if let Some(row) = directory.row(RegionId::FIRST) {
                head.region.end_key.clone_from(&row.region.end_key);
            }

            let rows = directory.live().skip(1);
            let rest = rows.map(|row| RegionInfo::new(row.region.clone(), row.wanted().collect()));
            std::iter::once(head).chain(rest.map(describe)).collect()
        })
    }

    fn describe(
        &self,
        info: RegionInfo,
        stores: &[StoreId],
        directory: &Directory,
        health: &HealthTable,
    ) -> RegionInfo {
        let (region, zones, now) = (&info.region, &directory.zones, self.context.now());
        let news = health.regions.get(&region.id).map(|(_, lead)| lead);
        let is_pending = |store: &StoreId| {
            !health.responds(*store, now) || health.is_pending(*store, region.id, now)
        };

        let mut voters: Vec<StoreId> = region.voters().collect();
        voters.sort_unstable();
        let zoned = voters.iter().filter(|_| !zones.stores.is_empty());
        // A region may lose its majority before its first leader is heard.
        let is_unheard = news.is_none() && !health.has_majority(region, now);
        let unheard =
            voters.iter().filter(|_| is_unheard).filter_map(|it| health.outage(*it, now)).min();
        RegionInfo {
            leader: leader_of(region, health, now),
            bytes: news.map(|lead| lead.bytes),
            keys: news.map(|lead| lead.keys),
            pending: region.peers.iter().map(|peer| peer.store).filter(is_pending).collect(),
            age: health
                .age(region.id, now)
                .or(unheard)
                .max(health.outage(self.context.store(), now)),
            zones: zoned.map(|store| zones.of(*store).cloned()).collect(),
            crowded: zones.crowded(&voters, stores).cloned(),
            ..info
        }
    }

    pub(crate) fn stores(&self) -> Vec<StoreHealth> {
        let Some(first) = self.context.host.status(RegionId::FIRST) else { return Vec::new() };
        self.overview(&first.region, |overview| {
            let (directory, health) = (overview.directory, overview.health);
            let mut shortages = planner::shortages(overview);
            // Without the first region, there is no planner.
            if !health.has_majority(overview.first, overview.now) {
                let silent =
                    overview.first.voters().filter(|it| !health.responds(*it, overview.now));
                shortages
                    .extend(silent.map(|it| (it, Shortage::Majority { region: RegionId::FIRST })));
            }
            let zoneless = directory.zones.missing(overview.first);
            let lead = health.lead(RegionId::FIRST, overview.now);
            let lags = lead.map_or(&[][..], |(_, lead)| &lead.behind);

            let stores = Stores::of(overview).0.into_iter().filter(|_| health.began.is_some());
            let stores = stores.map(|(id, store)| {
                let report = health.report(id).filter(|_| !health.is_silent(id, overview.now));
                let memory = report.map(|report| (report.vitals.memory_used, report.memory_max));
                let doubt = match shortages.get(&id) {
                    Some(Shortage::Majority { region: RegionId::FIRST }) => {
                        self.context.doubt(overview.first)
                    }
                    Some(Shortage::Majority { region }) => {
                        directory.row(*region).and_then(|row| self.context.doubt(&row.region))
                    }
                    _ => None,
                };
                StoreHealth {
                    id,
                    zone: directory.zones.of(id).cloned(),
                    lacks_zone: zoneless.contains(&id),
                    trouble: store.trouble,
                    memory: memory.filter(|(used, _)| *used > 0),
                    behind: store.behind,
                    behind_in_first: lags.iter().find(|it| it.0 == id).map_or(0, |it| it.1),
                    regions: directory.peers_on(id),
                    shortage: shortages.remove(&id),
                    doubt,
                }
            });
            stores.collect()
        })
    }

    pub(crate) fn is_in_touch(&self) -> bool {
        let first = self.context.host.status(RegionId::FIRST);
        if first.is_some_and(|first| self.first_leader(&first).is_some()) {
            return true;
        }

        // Many clients may ask at once, and this takes a look at every region.
        let (now, is_led) = (self.context.now(), &mut *self.are_most_led.lock());
        is_led.take_if(|(at, _)| *at + self.context.timing.readiness <= now);
        is_led.get_or_insert_with(|| (now, self.are_most_led(now))).1
    }

    /// Returns the leader of the first region, if requests can reach it.
    fn first_leader(&self, first: &RegionStatus) -> Option<StoreId> {
        let followed = first.leader.filter(|leader| self.context.links().read().reaches(*leader));
        followed.or_else(|| self.context.forwarder.protocol().leader_beyond_cut(RegionId::FIRST))
    }

    fn are_most_led(&self, now: Duration) -> bool {
        let directory = self.context.shared.directory.read();
        let health = self.context.health().lock();
        let led = directory.live().skip(1).filter_map(|row| leader_of(&row.region, &health, now));
        2 * led.count() > directory.region_count()
    }
}

/// A region that a repair has refused still lists the voters that were given up.
fn copies_if_few(region: &Region, first: &Region) -> Option<(u64, u64)> {
    let copies = region.voters().filter(|store| !first.has_left(*store)).count() as u64;
    (copies < first.replicas).then_some((copies, first.replicas))
}

/// A leader that has lost its majority may not have noticed yet.
fn leader_of(region: &Region, health: &HealthTable, now: Duration) -> Option<StoreId> {
    health.leader(region.id, now).filter(|_| health.has_majority(region, now))
}
