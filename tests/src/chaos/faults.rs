//! Random faults.

use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use kv_db::KvCallback;
use raft::ReadMode;
use raftstore::disk::sim::{Crash, Fault};
use raftstore::{RegionId, StoreChange, StoreId};

use crate::chaos::regions::{RegionPlan, Replies};
use crate::chaos::resources::ResourcePlan;
use crate::chaos::trouble::{TroublePlan, is_trouble_seed};
use crate::chaos::{Cuts, Injected, REPAIR_SEEDS, loss};
use crate::clients::Mix;
use crate::cluster::members::{Joining, change_stores};
use crate::cluster::{ClusterBackend as _, SimCluster};
use crate::filter as message;
use crate::sim::world::faults::Rot;
use crate::sim::world::identity::Replacement;
use crate::sim::{NetOptions, SimOptions, Time, ms};

/// The order determines which fault a seed draws.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FaultKind {
    /// Kills a process, or now and then stops it gracefully.
    Kill,
    Power,
    /// Turns off a store in the middle of a disk operation.
    PowerAt,
    DiskError,
    Start,
    /// Splits the stores in two.
    Partition,
    /// Drops all messages from one store to another.
    OneWay,
    Isolate,
    Heal,
    Pause,
    Transfer,
    Campaign,
    /// Makes the network rough, or calm again.
    Storm,
    SlowDisk,
    /// Fills up most of a disk, or removes the limit again.
    FullDisk,
    /// Holds back all messages from one store to another for a while.
    Clog,
    /// Drops the next few messages of one kind.
    Silence,
    /// Damages a disk without power.
    Rot,
    /// Restarts a store several times in a row, and delays its messages.
    Flap,
    Deafen,
    /// Makes a disk hang for a while.
    HangingDisk,
    /// Replaces a disk with an empty one or an outdated copy.
    Forget,
    /// Adds or removes a store, cancels a removal, or changes the number of voters.
    Members,
}

/// Names for the reports.
const FAULTS: [(FaultKind, &str); 23] = [
    (FaultKind::Kill, "process killed"),
    (FaultKind::Power, "power lost"),
    (FaultKind::PowerAt, "power lost within an operation"),
    (FaultKind::DiskError, "disk error"),
    (FaultKind::Start, "restart"),
    (FaultKind::Partition, "partition"),
    (FaultKind::OneWay, "one-way cut"),
    (FaultKind::Isolate, "leader isolated"),
    (FaultKind::Heal, "mended"),
    (FaultKind::Pause, "pause"),
    (FaultKind::Transfer, "transfer"),
    (FaultKind::Campaign, "campaign"),
    (FaultKind::Storm, "network storm"),
    (FaultKind::SlowDisk, "slow disk"),
    (FaultKind::FullDisk, "disk full"),
    (FaultKind::Clog, "clogged link"),
    (FaultKind::Silence, "one kind of message lost"),
    (FaultKind::Rot, "damage at rest"),
    (FaultKind::Flap, "flapping store"),
    (FaultKind::Deafen, "deaf leader"),
    (FaultKind::HangingDisk, "hanging disk"),
    (FaultKind::Forget, "disk replaced or put back"),
    (FaultKind::Members, "members changed"),
];

/// Injects the faults of a plan.
pub(super) struct Chaos {
    faults: FaultPlan,
    rng: fastrand::Rng,
    /// Chooses between the varieties of a fault, without changing which faults follow.
    varieties: fastrand::Rng,
    /// For bits that flip in running stores.
    flips: fastrand::Rng,
    /// For wrong reports that a store is gone.
    reports: fastrand::Rng,
    is_rough: bool,
    is_slow: bool,
    pub(super) injected: Injected,
    cuts: Cuts,
    /// Faults so far, including skipped ones.
    drawn: u32,
    done: Vec<(u32, Time, &'static str)>,
    /// A store that crashes repeatedly, and the number of crashes left.
    flapping: Option<(StoreId, u32)>,
    pub(super) joining: Option<Joining>,
    pub(super) replies: Replies,
}

const STORES_MAX: usize = 7;

impl Chaos {
    pub(super) fn new(faults: FaultPlan, cuts: Cuts, seed: u64) -> Chaos {
        Chaos {
            faults,
            flips: fastrand::Rng::with_seed(seed.rotate_left(8)),
            reports: fastrand::Rng::with_seed(seed.rotate_left(16)),
            rng: fastrand::Rng::with_seed(seed),
            varieties: fastrand::Rng::with_seed(!seed),
            is_rough: false,
            is_slow: false,
            injected: Injected::new(),
            cuts,
            drawn: 0,
            done: Vec::new(),
            flapping: None,
            joining: None,
            replies: Replies::default(),
        }
    }

    pub(super) fn script(&self) -> Vec<String> {
        let line = |(number, at, what): &(u32, Time, &str)| format!("{at:>10} #{number} {what}");
        self.done.iter().map(line).collect()
    }

    pub(super) fn injected(&self) -> Injected {
        self.injected.clone()
    }

    fn draw(&mut self) -> Option<(FaultKind, &'static str)> {
        let sum: u32 = self.faults.weights.iter().sum();
        let mut at = if sum == 0 { return None } else { self.rng.u32(..sum) };
        for (fault, weight) in FAULTS.into_iter().zip(self.faults.weights) {
            match at.checked_sub(weight) {
                Some(rest) => at = rest,
                None => return Some(fault),
            }
        }
        None
    }

    fn any(&mut self, stores: &[StoreId]) -> Option<StoreId> {
        (!stores.is_empty()).then(|| stores[self.rng.usize(..stores.len())])
    }

    pub(super) fn act(&mut self, sim: &mut SimCluster) {
        self.go_on_joining(sim);
        self.strain(sim);
        self.flip_bit(sim);
        self.report_wrongly(sim);
        self.change_regions(sim);
        if let Some((store, left)) = self.flapping.take() {
            return self.bounce(sim, store, left);
        }
        let Some((kind, name)) = self.draw() else { return };
        if !self.keeps_next() {
            return;
        }
        let stores = sim.stores();
        let (running, stopped): (Vec<_>, Vec<_>) =
            stores.iter().copied().partition(|&id| sim.is_running(id));
        let done = match kind {
            FaultKind::Kill => self.crash(sim, &running, Crash::Process),
            FaultKind::Power => self.crash(sim, &running, Crash::Power),
            FaultKind::PowerAt => self.fail(sim, &stores, Fault::PowerCut),
            FaultKind::DiskError => self.fail(sim, &stores, Fault::Error),
            FaultKind::Start => match self.any(&stopped) {
                Some(store) => sim.start(store),
                None => false,
            },
            FaultKind::Partition => self.partition(sim, &stores),
            FaultKind::OneWay => self.one_way(sim, &stores),
            FaultKind::Isolate => isolate(sim, &stores),
            FaultKind::Heal => {
                sim.world_mut().note("mend");
                sim.world_mut().heal();
                true
            }
            FaultKind::Pause => self.pause(sim, &running),
            FaultKind::Transfer => match self.any(&stores) {
                Some(to) => {
                    sim.transfer(RegionId::FIRST, to);
                    true
                }
                None => false,
            },
            FaultKind::Campaign => self.campaign(sim, &running),
            FaultKind::Storm => self.storm(sim),
            FaultKind::SlowDisk => self.slow_disk(sim),
            FaultKind::HangingDisk => self.hanging_disk(sim, &running),
            FaultKind::FullDisk => self.full_disk(sim, &stores),
            FaultKind::Clog => self.clog(sim, &stores),
            FaultKind::Silence => self.silence(sim, &stores),
            FaultKind::Rot => self.rot(sim),
            FaultKind::Flap => self.flap(sim, &stores),
            FaultKind::Deafen => deafen(sim, &stores),
            FaultKind::Forget => self.forget(sim, &stores),
            FaultKind::Members => self.change_members(sim, &stores),
        };
        if done {
            self.count(name, sim.now());
        }
    }

    /// Sometimes sets a clock or limits the memory of a store.
    fn strain(&mut self, sim: &mut SimCluster) {
        let plan = self.faults.resources;
        let Some(fault) = plan.draw_fault(&mut self.varieties) else { return };
        let mut rng = self.varieties.fork();

        if self.keeps_next()
            && let Some(name) = plan.inject(fault, sim, &mut rng)
        {
            self.count(name, sim.now());
        }
    }

    /// Sometimes damages a file of a running store. All such stores together are a minority.
    fn flip_bit(&mut self, sim: &mut SimCluster) {
        let mut rng = self.flips.fork();
        let Some(&store) = rng.choice(&self.faults.may_rot) else { return };
        if self.faults.has_flips
            && rng.bool()
            && self.keeps_next()
            && sim.world_mut().flip_bit(store, &mut rng)
        {
            self.count("bit flipped while running", sim.now());
        }
    }

    /// Sometimes tells some stores that a running one is gone, as a firewall would. Most of these
    /// reports are about a leader.
    fn report_wrongly(&mut self, sim: &mut SimCluster) {
        let (mut rng, stores) = (self.reports.fork(), sim.stores());
        let leader = sim.world().leader(RegionId::FIRST).filter(|_| rng.u8(..4) > 0);
        let Some(store) = leader.or(rng.choice(&stores).copied()) else { return };
        if rng.u8(..8) > 0 || !sim.is_running(store) || !self.keeps_next() {
            return;
        }

        let told: Vec<_> =
            stores.into_iter().filter(|it| *it != store && rng.u8(..4) > 0).collect();
        sim.world_mut().note_fault(format!("{told:?} are told that {store:?} is gone"));
        told.into_iter().for_each(|other| sim.world_mut().report_gone(store, other));
        self.count("running store reported gone", sim.now());
    }

    pub(super) fn change_regions(&mut self, sim: &mut SimCluster) {
        for seed in self.faults.regions.draw_faults(&mut self.varieties) {
            if self.keeps_next()
                && let Some(name) = self.faults.regions.inject(sim, seed, &self.replies)
            {
                self.count(name, sim.now());
            }
        }
    }

    /// Numbers the next fault, and returns whether to inject it.
    pub(super) fn keeps_next(&mut self) -> bool {
        self.drawn += 1;
        self.cuts.keeps(self.drawn - 1)
    }

    pub(super) fn count(&mut self, name: &'static str, at: Time) {
        *self.injected.entry(name).or_default() += 1;
        self.done.push((self.drawn - 1, at, name));
    }

    fn crash(&mut self, sim: &mut SimCluster, running: &[StoreId], how: Crash) -> bool {
        let Some(store) = self.any(running) else { return false };
        if how == Crash::Process && self.varieties.u8(..3) == 0 {
            sim.shut_down(store);
        } else {
            sim.world_mut().crash(store, how);
        }
        true
    }

    /// Makes one of the next disk operations fail.
    fn fail(&mut self, sim: &mut SimCluster, stores: &[StoreId], fault: Fault) -> bool {
        let Some(store) = self.any(stores) else { return false };
        let after = self.rng.u64(..20);
        sim.world_mut().note_fault(format!(
            "the disk of {store:?} will fail after {after} operations: {fault:?}"
        ));
        sim.world_mut().fail_disk(store, after, fault);
        true
    }

    fn partition(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let (one, other): (Vec<_>, Vec<_>) = stores.iter().copied().partition(|_| self.rng.bool());
        let world = sim.world_mut();
        world.note_fault(format!("{one:?} are cut off from {other:?}"));
        for &a in &one {
            for &b in &other {
                world.cut(a, b);
                world.cut(b, a);
            }
        }
        !one.is_empty() && !other.is_empty()
    }

    fn one_way(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let (Some(from), Some(to)) = (self.any(stores), self.any(stores)) else { return false };
        sim.world_mut().note_fault(format!("messages from {from:?} to {to:?} are lost"));
        sim.world_mut().cut(from, to);
        from != to
    }

    fn pause(&mut self, sim: &mut SimCluster, running: &[StoreId]) -> bool {
        let Some(store) = self.any(running) else { return false };
        let until = sim.now() + ms(self.rng.u64(1..500));
        sim.world_mut().note_fault(format!("{store:?} stands still until {} ms", until / 1000));
        sim.world_mut().pause(store, until);
        true
    }

    fn campaign(&mut self, sim: &mut SimCluster, running: &[StoreId]) -> bool {
        let Some(store) = self.any(running) else { return false };
        sim.world_mut().note(format!("{store:?} campaigns"));
        sim.campaign(store);
        true
    }

    fn storm(&mut self, sim: &mut SimCluster) -> bool {
        self.is_rough = !self.is_rough;
        let net = if self.is_rough { &self.faults.rough } else { &sim.world().options().net };
        let net = net.clone();
        let (lost, slow, copied) = (net.loss_permille, net.slow_permille, net.duplicate_permille);
        sim.world_mut().note(format!(
            "of 1,000 messages, {lost} are lost, {slow} slow and {copied} duplicated"
        ));
        if self.is_rough {
            sim.world().mark_fault();
        }
        sim.world_mut().set_net(net);
        self.is_rough
    }

    fn slow_disk(&mut self, sim: &mut SimCluster) -> bool {
        self.is_slow = !self.is_slow;
        let range = if self.is_slow { self.faults.slow_sync.clone() } else { 50..500 };
        sim.world_mut().note(format!("syncs take {} to {} µs", range.start, range.end));
        if self.is_slow {
            sim.world().mark_fault();
        }
        sim.world_mut().set_sync(range);
        self.is_slow
    }

    /// Makes a disk hang for a while, without any errors.
    fn hanging_disk(&mut self, sim: &mut SimCluster, running: &[StoreId]) -> bool {
        let Some(store) = self.any(running) else { return false };
        let until = sim.now() + ms(self.rng.u64(50..3000));
        sim.world_mut()
            .note_fault(format!("the disk of {store:?} hangs until {} ms", until / 1000));
        sim.world_mut().hang_disk(store, until);
        true
    }

    fn full_disk(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let Some(store) = self.any(stores) else { return false };
        let room = (self.rng.u8(..3) > 0).then(|| self.rng.u64(..64 << 10));
        let bytes = room.map_or("any number of".to_owned(), |bytes| bytes.to_string());
        sim.world_mut().note(format!("the disk of {store:?} has room for {bytes} more bytes"));
        if room.is_some() {
            sim.world().mark_fault();
        }
        sim.world_mut().limit_disk(store, room);
        room.is_some()
    }

    /// Holds back all messages from one store to another, and then delivers them at once.
    fn clog(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let (Some(from), Some(to)) = (self.any(stores), self.any(stores)) else { return false };
        let until = sim.now() + ms(self.rng.u64(5..800));
        sim.world_mut()
            .note_fault(format!("{from:?} -> {to:?} is clogged until {} ms", until / 1000));
        sim.world_mut().clog(from, to, until);
        from != to
    }

    /// Turns off a store, and damages some of its files.
    fn rot(&mut self, sim: &mut SimCluster) -> bool {
        let rotten = self.faults.may_rot.clone();
        let Some(store) = self.any(&rotten) else { return false };
        let rot = Rot::ALL[self.rng.usize(..Rot::ALL.len())];
        sim.world_mut().damage_disk(store, rot)
    }

    /// Replaces a disk with an empty one or an outdated copy, or brings back the original.
    fn forget(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let Some(store) = self.any(stores) else { return false };
        // The other stores must be able to tell that a copy is outdated.
        let is_copy = self.rng.u8(..4) > 0;
        let with = if is_copy { Replacement::OldCopy } else { Replacement::Empty };
        let world = sim.world_mut();
        stores.iter().for_each(|&store| world.copy_disk(store));
        let is_done = world.replace_disk(store, with) || world.return_disk(store);
        if is_done {
            sim.start(store);
        }
        is_done
    }

    /// Takes the next step of adding a store. Returns true when it's done.
    pub(super) fn go_on_joining(&mut self, sim: &mut SimCluster) -> bool {
        if self.joining.as_ref().is_some_and(|joining| joining.go_on(sim).is_some()) {
            self.joining = None;
        }
        self.joining.is_none()
    }

    /// Adds, replaces or removes a store, cancels a removal, or changes the number of voters.
    fn change_members(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let Some(store) = self.any(stores) else { return false };
        if self.faults.may_resize && self.varieties.u8(..3) == 0 && shrink_to_stopped(sim, store) {
            return true;
        }

        let kinds = if self.faults.may_resize { 9 } else { 6 };
        let change = match self.rng.u8(..kinds) {
            0 | 1 if stores.len() < STORES_MAX && self.joining.is_none() => {
                let replaces = self.rng.bool().then_some(store);
                sim.world_mut().note(format!("a store joins, in the place of {replaces:?}"));
                let joining = Joining::new(self.rng.u64(..), replaces);
                return self.joining.replace(joining).is_none();
            }
            2 => StoreChange::Keep(store),
            3 => StoreChange::Lead(store),
            6.. => StoreChange::Replicas(self.rng.u64(1..=stores.len() as u64)),
            _ => StoreChange::Leave(store),
        };
        sim.world_mut().note(format!("{change:?}"));
        change_stores(sim, &change, KvCallback::new(drop));
        true
    }

    /// The time until the next fault. It's shorter while a store crashes repeatedly.
    pub(super) fn until_next(&mut self, usual: Time) -> Time {
        if self.flapping.is_some() { ms(self.rng.u64(2..80)) } else { usual }
    }

    /// Restarts a store several times while messages to it are delayed, so that it may get some
    /// that were meant for a previous run (I2, I4).
    fn flap(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let Some(store) = self.any(stores) else { return false };
        let late = ms(1)..ms(self.rng.u64(10..120));
        for kind in [message::MessageKind::Read, message::MessageKind::Append] {
            let which = message::Which::kind(kind).to(store).times(self.rng.u64(20..200));
            let delay = message::Delay::new(which, late.clone(), self.rng.u64(..));
            sim.world_mut().add_filter(Arc::new(delay));
        }
        let lives = self.rng.u32(2..10);
        self.bounce(sim, store, lives);
        true
    }

    fn bounce(&mut self, sim: &mut SimCluster, store: StoreId, left: u32) {
        sim.world_mut().note(format!("{store:?} ends and starts, {left} times"));
        sim.world_mut().crash(store, Crash::Process);
        sim.start(store);
        self.flapping = (left > 1).then_some((store, left - 1));
    }

    /// Drops the next few messages of one kind, either from or to a store.
    fn silence(&mut self, sim: &mut SimCluster, stores: &[StoreId]) -> bool {
        let kinds = [
            message::MessageKind::AppendReply,
            message::MessageKind::Append,
            message::MessageKind::Vote,
        ];
        let others = [
            message::MessageKind::Heartbeat,
            message::MessageKind::Read,
            message::MessageKind::Transfer,
        ];
        let kind = [kinds, others].concat()[self.rng.usize(..6)];
        let Some(store) = self.any(stores) else { return false };
        let lost = message::Which::kind(kind).times(self.rng.u64(1..30));
        let lost = if self.rng.bool() { lost.from(store) } else { lost.to(store) };
        sim.world_mut().note_fault(format!("lost: {lost:?}"));
        sim.world_mut().add_filter(Arc::new(message::Drop(lost)));
        true
    }
}

/// Asks for two voters: `kept`, and a store that is down. That has to wait until it's back.
fn shrink_to_stopped(sim: &mut SimCluster, kept: StoreId) -> bool {
    let mut others = sim.stores();
    others.retain(|store| *store != kept);
    let Some(stopped) = others.iter().copied().find(|store| !sim.is_running(*store)) else {
        return false;
    };

    sim.world_mut().note(format!("all but {kept:?} and {stopped:?} are removed"));
    let leaving = others.into_iter().filter(|store| *store != stopped).map(StoreChange::Leave);
    for change in std::iter::once(StoreChange::Replicas(2)).chain(leaving) {
        change_stores(sim, &change, KvCallback::new(drop));
    }
    true
}

fn isolate(sim: &mut SimCluster, stores: &[StoreId]) -> bool {
    let Some(leader) = sim.world().leader(RegionId::FIRST) else { return false };
    let world = sim.world_mut();
    world.note_fault(format!("{leader:?} is cut off from all others"));
    for &other in stores.iter().filter(|&&other| other != leader) {
        world.cut(leader, other);
        world.cut(other, leader);
    }
    true
}

/// Drops all messages to the leader, but not those from it. The next leader commits the old
/// leader's entries, and may already have compacted them when the old leader finds out (K2).
fn deafen(sim: &mut SimCluster, stores: &[StoreId]) -> bool {
    let Some(leader) = sim.world().leader(RegionId::FIRST) else { return false };
    let world = sim.world_mut();
    world.note_fault(format!("{leader:?} receives nothing"));
    stores.iter().filter(|&&other| other != leader).for_each(|&other| world.cut(other, leader));
    true
}

/// The faults of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FaultPlan {
    /// How frequent each [`FaultKind`] is compared to the others, or 0 for never.
    weights: [u32; FAULTS.len()],
    /// These stores may get a damaged disk. Together with stopped stores, they must be a minority,
    /// or committed entries could be lost.
    pub may_rot: Vec<StoreId>,
    /// Whether bits also flip on their disks while they run.
    has_flips: bool,
    /// Whether the number of voters may change. Stores that are lost for good rule this out,
    /// because they could be a majority of fewer voters.
    may_resize: bool,
    pub(super) resources: ResourcePlan,
    pub(super) regions: RegionPlan,
    /// Takes the place of all other faults.
    pub(super) trouble: Option<TroublePlan>,
    /// For a rough network.
    pub rough: NetOptions,
    /// How long a sync takes on a slow disk.
    pub slow_sync: Range<Time>,
}

impl Index<FaultKind> for FaultPlan {
    type Output = u32;

    fn index(&self, kind: FaultKind) -> &u32 {
        &self.weights[kind as usize]
    }
}

impl IndexMut<FaultKind> for FaultPlan {
    fn index_mut(&mut self, kind: FaultKind) -> &mut u32 {
        &mut self.weights[kind as usize]
    }
}

/// Everything that a seed determines.
#[derive(Clone, Debug)]
pub struct ChaosPlan {
    pub seed: u64,
    pub options: SimOptions,
    pub faults: FaultPlan,
    pub pause: Range<Time>,
    pub chaos: Time,
    /// Faults after the clients have stopped.
    pub tail: u32,
    pub lists: usize,
    pub keys: usize,
    pub shared: usize,
    pub shared_keys: usize,
    pub mix: Mix,
    /// The percentage of time during which clients are idle.
    pub idle_percent: u8,
    pub reads_percent: u8,
    /// How long a client waits for a response.
    pub patience: Time,
    /// Maximum time between two requests.
    pub think: Time,
    /// How long a client retries a request in its session, or `None` for never.
    pub persistence: Option<Time>,
    /// The percentage of commands that arrive twice, and the maximum delay of the second time.
    pub held_up: Option<(u8, Time)>,
    /// Stores that are down at the end, always a minority.
    pub dead: Vec<StoreId>,
}

impl ChaosPlan {
    /// Draws the plan of `seed`.
    pub fn draw(seed: u64) -> ChaosPlan {
        ChaosPlan::draw_for(seed, None)
    }

    /// With a number of `stores`, the cluster has that many voters throughout.
    pub(super) fn draw_for(seed: u64, stores: Option<u64>) -> ChaosPlan {
        let may_change_members = stores.is_none();
        let mut rng = fastrand::Rng::with_seed(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mut options = options(seed, stores, &mut rng);
        let stores = options.stores;
        let mut all: Vec<StoreId> = (1..=stores).map(StoreId).collect();
        rng.shuffle(&mut all);
        let dead = if rng.u8(..4) == 0 { rng.usize(..=all.len().saturating_sub(1) / 2) } else { 0 };
        let busy = rng.u64(30..400);
        let mut faults = faults(&mut rng);
        faults.resources = ResourcePlan::draw(seed);
        // A separate generator, because existing seeds must not change.
        let mut more = fastrand::Rng::with_seed(!seed);
        rot(&mut faults, &mut more, &all[dead..dead.max((all.len() - 1) / 2)]);
        faults.has_flips = fastrand::Rng::with_seed(seed.rotate_left(8)).u8(..3) == 0;
        faults[FaultKind::Flap] = if more.bool() { more.u32(1..=3) } else { 0 };
        let held_up = more.bool().then(|| (more.u8(1..30), ms(more.u64(5..800))));
        faults[FaultKind::Deafen] = if more.bool() { more.u32(1..=3) } else { 0 };
        faults[FaultKind::HangingDisk] = if more.bool() { more.u32(1..=3) } else { 0 };
        if more.bool() {
            faults[FaultKind::Forget] = more.u32(1..=10);
            // Some messages may be delayed while the stores create the cluster.
            options.net.no_handshake_permille = more.u16(..1000);
        }
        if more.bool() && may_change_members {
            faults[FaultKind::Members] = more.u32(1..=10);
            faults.may_resize = dead == 0 && faults.may_rot.is_empty();
            options.dead_ticks = more.u64(20..2000);
        }
        let mut plan = ChaosPlan {
            seed,
            faults,
            held_up,
            pause: ms(busy / 10)..ms(busy),
            chaos: ms(rng.u64(1000..6000)),
            tail: rng.u32(..10),
            lists: rng.usize(..5),
            keys: rng.usize(1..4),
            shared: rng.usize(1..7),
            shared_keys: rng.usize(1..8),
            mix: mix(&mut rng),
            idle_percent: rng.u8(..20),
            reads_percent: rng.u8(10..70),
            patience: ms(rng.u64(50..1500)),
            think: ms(rng.u64(1..15)),
            persistence: rng.bool().then(|| ms(rng.u64(500..4000))),
            dead: all[..dead].to_vec(),
            options,
        };
        plan.faults.regions = RegionPlan::draw(&plan);
        if seed >= REPAIR_SEEDS {
            loss::adapt(&mut plan);
        } else if is_trouble_seed(seed) {
            TroublePlan::soften(&mut plan);
        } else if plan.faults.regions.is_on() {
            // Each region adds events, so the same faults come in half the time, with fewer clients.
            plan.chaos /= 2;
            plan.pause = plan.pause.start / 2..plan.pause.end / 2;
            plan.lists = plan.lists.min(2);
            plan.shared = plan.shared.min(3);
        }
        plan
    }
}

/// In half of the seeds, disks can be damaged.
fn rot(faults: &mut FaultPlan, rng: &mut fastrand::Rng, may_rot: &[StoreId]) {
    if rng.bool() && !may_rot.is_empty() {
        faults[FaultKind::Rot] = rng.u32(1..=3);
        faults.may_rot = may_rot.to_vec();
        faults[FaultKind::Start] = faults[FaultKind::Start].max(faults[FaultKind::Rot]);
    }
}

fn options(seed: u64, stores: Option<u64>, rng: &mut fastrand::Rng) -> SimOptions {
    let stores = stores.unwrap_or([1, 2, 3, 3, 3, 3, 3, 4, 5, 5, 5, 5][rng.usize(..12)]);
    let mut options = SimOptions::new(stores, seed);
    options.drift_percent = rng.u8(..20);
    options.heartbeat_ticks = rng.u32(1..3);
    options.election_ticks = rng.u32(5..12);
    options.shrink_appends(1 << rng.u32(0..17));
    options.inflight_max = rng.usize(1..17);
    options.compact_entries = [3, 20, 200][rng.usize(..3)];
    options.log_gc_count_limit = [5, 20, 300][rng.usize(..3)];
    options.log_gc_bytes_limit = 1 << rng.u32(9..20);
    options.snapshot_bytes_per_ms = 1 << rng.u32(2..12);
    options.segment_bytes = [4, 8, 16, 64][rng.usize(..4)] << 10;
    options.checkpoint_bytes = 1 << rng.u32(6..15);
    options.round = 1..[2, 50, 1000][rng.usize(..3)];
    options.apply = 1..[2, 100, 5000][rng.usize(..3)];
    options.sync = 50..[100, 2000, 20_000][rng.usize(..3)];
    options.net.in_order = rng.bool();
    options.net.corrupt_permille = [0, 100, 400][rng.usize(..3)];
    options.net.delay = 10..[100, 1000, 10_000][rng.usize(..3)];
    options.image_every = rng.u64(1..200);
    // Separate generators again.
    let is_direct = fastrand::Rng::with_seed(seed.rotate_left(32)).u8(..4) == 0;
    options.direct_logs = is_direct && options.segment_bytes >= 16 << 10;
    if fastrand::Rng::with_seed(seed.rotate_left(48)).u8(..4) == 0 {
        options.read_mode = ReadMode::Lease;
    }
    options
}

/// Chooses the mixture of requests. In half of the seeds, there are neither ranges nor requests
/// with several keys, since they make checking linearizability far more expensive.
fn mix(rng: &mut fastrand::Rng) -> Mix {
    let joined = rng.bool();
    let mut weight = |max: u32| rng.u32(..=max);
    Mix {
        get: 1 + weight(8),
        put: weight(6),
        delete: weight(3),
        add: weight(5),
        append: weight(3),
        compare_and_set: weight(5),
        scan: if joined { weight(4) } else { 0 },
        multi: if joined { weight(3) } else { 0 },
    }
}

fn faults(rng: &mut fastrand::Rng) -> FaultPlan {
    use FaultKind::{
        Campaign, Clog, DiskError, FullDisk, Heal, Isolate, Kill, OneWay, Partition, Pause, Power,
        PowerAt, Silence, SlowDisk, Start, Storm, Transfer,
    };
    let mut faults = FaultPlan::default();
    let stopping = [(Kill, 4), (Power, 4), (PowerAt, 4), (DiskError, 2)];
    let cutting = [(Partition, 6), (OneWay, 6), (Isolate, 4)];
    let others = [(Pause, 4), (Transfer, 4), (Campaign, 3), (Storm, 4), (SlowDisk, 3)];
    let more = [(FullDisk, 3), (Clog, 4), (Silence, 4)];
    // Each kind is enabled in half of the seeds.
    for (kind, most) in stopping.into_iter().chain(cutting).chain(others).chain(more) {
        faults[kind] = if rng.bool() { rng.u32(1..=most) } else { 0 };
    }
    let stops = stopping.map(|(kind, _)| faults[kind]).iter().sum::<u32>() + faults[FullDisk];
    let cuts = cutting.map(|(kind, _)| faults[kind]).iter().sum::<u32>();
    faults[Start] = if stops > 0 { rng.u32(stops..=3 * stops + 2) } else { 0 };
    faults[Heal] = if cuts > 0 { rng.u32(cuts..=2 * cuts + 2) } else { 0 };
    faults.slow_sync = ms(1)..ms(rng.u64(10..400));
    faults.rough = NetOptions {
        bits_per_second: None,
        delay: 10..ms(rng.u64(1..30)),
        slow: ms(1)..ms(rng.u64(10..200)),
        slow_permille: rng.u16(..200),
        loss_permille: rng.u16(..300),
        duplicate_permille: rng.u16(..300),
        corrupt_permille: rng.u16(..200),
        no_handshake_permille: 0,
        in_order: rng.bool(),
    };
    faults
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_seed_has_its_own_plan() {
        // The seed itself would make any two plans differ.
        let text = |seed| {
            let ChaosPlan { options, faults, .. } = ChaosPlan::draw(seed);
            [format!("{:?}", SimOptions { seed: 0, ..options }), format!("{:?}", faults.rough)]
        };
        assert_eq!(format!("{:?}", ChaosPlan::draw(7)), format!("{:?}", ChaosPlan::draw(7)));
        let mut plans: Vec<_> = (0..100).flat_map(text).collect();
        plans.sort_unstable();
        plans.dedup();
        assert_eq!(plans.len(), 200);
    }

    #[test]
    fn a_cluster_of_a_given_size_keeps_its_members() {
        for plan in (0..100).map(|seed| ChaosPlan::draw_for(seed, Some(5))) {
            assert_eq!((plan.options.stores, plan.faults[FaultKind::Members]), (5, 0));
        }
    }

    #[test]
    fn dead_and_damaged_stores_are_a_minority() {
        for seed in 0..2000 {
            let plan = ChaosPlan::draw(seed);
            let (dead, rotten) = (&plan.dead, &plan.faults.may_rot);
            assert!((dead.len() + rotten.len()) as u64 * 2 < plan.options.stores, "seed {seed}");
            assert!(dead.iter().all(|store| !rotten.contains(store)), "seed {seed}");
        }
    }
}
