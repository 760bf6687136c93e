//! A follower with its own pace, for [the simulation of a slow leader](super::overload).
//!
//! It applies a batch at once, and sets its clock ahead by the time that this takes. It then does
//! nothing until the leader's clock has caught up.

use std::cell::RefCell;
use std::collections::VecDeque;

use super::*;

thread_local! {
    /// While a follower applies, its clock and the time for one command.
    static APPLYING: RefCell<Option<(Arc<Mutex<Seen>>, Duration)>> = const { RefCell::new(None) };
}

pub(super) struct Follower {
    scene: Scene,
    /// The leader's commands, each with the millisecond after which it is committed.
    log: VecDeque<(u64, Bytes)>,
}

impl Follower {
    pub(super) fn new() -> Follower {
        Follower { scene: Scene::new(Some(TWO)), log: VecDeque::new() }
    }

    pub(super) fn append(&mut self, committed_at: u64, body: Bytes) {
        self.log.push_back((committed_at, body));
    }

    /// Exchanges messages with the leader, and applies what is committed. Returns the service for
    /// clients, and its clock.
    pub(super) fn step(
        &mut self,
        now: u64,
        cost: u64,
        leader: &StateService<Lengths>,
        of_leader: &Mutex<Seen>,
    ) -> (Arc<StateService<Lengths>>, Arc<Mutex<Seen>>) {
        let Scene { seen, machine, service } = &mut self.scene;
        if seen.now() <= Duration::from_millis(now) {
            seen.lock().now = Duration::from_millis(now);
            let requests = std::mem::take(&mut seen.lock().requests);
            requests.into_iter().for_each(|(_, id, body)| leader.on_request(THREE, id, body));
            let replies = std::mem::take(&mut of_leader.lock().replies);
            replies.into_iter().for_each(|(_, id, body)| service.on_reply(TWO, id, body));

            let count = self.log.iter().take_while(|(due, _)| *due < now).count();
            let entry = |(_, body): (u64, Bytes)| {
                let (region, kind) = (RegionId::FIRST, CommandKind::Application);
                Entry::normal(encode(region, Default::default(), kind, &body))
            };
            let entries: Vec<Entry> = self.log.drain(..count).map(entry).collect();
            if let Some(run) = Run::new(1, machine.view().last.index + 1, entries) {
                APPLYING.set(Some((Arc::clone(seen), Duration::from_millis(cost))));
                machine.apply(RegionId::FIRST, &run.into());
                APPLYING.take();
            }
        }
        (Arc::clone(service), Arc::clone(seen))
    }

    pub(super) fn tick(&self) {
        self.scene.service.tick();
    }

    pub(super) fn stop(&self) {
        self.scene.service.stop();
    }
}

/// Lets the time of one command pass, if a follower applies on this thread.
pub(super) fn take_time() {
    APPLYING.with_borrow(|it| it.iter().for_each(|(seen, cost)| seen.lock().now += *cost));
}
