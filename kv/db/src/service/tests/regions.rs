//! Tests that requests find a region that has just been split off, or has moved.

use super::*;
use crate::command::step::{Scope, Step, Ticket};
use crate::directory::tests::Book;
use crate::machine::tests::rig::Rig;
use crate::service::health::beat::{Beat, Lead};

#[test]
fn a_follower_reports_a_split_if_the_parent_has_no_leader() {
    let (mut rig, parent, _) = Rig::halves();
    assert!(rig.reserve("f"));
    let child = rig.directory().reservations()[&parent];

    let host = Arc::new(Fake(Mutex::default()));
    let service = KvService::new(host.clone(), ServiceOptions::new(&mut rig.leader, 7));
    let owner_after_two_passes = || {
        for _ in 0..2 {
            host.0.lock().now += service.context.timing.pass;
            service.tick();
        }
        service.context.with_latest(|it| it.find(b"g").unwrap().region.id)
    };
    assert_eq!(owner_after_two_passes(), parent);

    rig.keep_up(parent, false);
    assert_eq!((rig.owner("g"), owner_after_two_passes()), (parent, child));

    // The next request may come before the next beat.
    rig.change(crate::directory::Change::Begin).unwrap();
    assert_eq!(service.context.with_latest(|it| it.find(b"g").unwrap().region.id), child);
}

#[test]
fn a_step_follows_a_region_that_has_left_its_last_known_leader() {
    let mut book = Book::new(3);
    let region = book.split(b"m");
    book.place(region, &[2], false);
    book.settle(region);

    let scene = Scene::new(None);
    let context = &scene.service.context;
    scene.host.0.lock().absent = Some(region);
    *context.shared.directory.write() = book.directory.clone();
    context.health().lock().regions.insert(region, (ME, Lead::new(region, TERM, 0, 0)));

    let release = || {
        let (callback, answer) = KvCallback::pair();
        let reply = context.send_step(region, &Step::Finish { lock: 1, verdict: None });
        task::answer(callback, async { Ok(reply.await?) });
        answer
    };
    let answer = release();
    context.forwarder.tick();
    scene.answer_request(&done());
    assert_eq!(answer.try_recv(), Ok(done()));

    *context.shared.directory.write() = Book::new(3).directory;
    assert_eq!(release().try_recv(), Ok(Err(Refusal::RegionNotFound(region).into())));
}

#[test]
fn a_leader_whose_successor_is_never_heard_resigns_even_without_a_replica() {
    let (mut rig, region, _) = Rig::halves();
    let host = Arc::new(Fake(Mutex::new(Seen { leader: Some(TWO), ..Seen::default() })));
    let service = KvService::new(host.clone(), ServiceOptions::new(&mut rig.leader, 7));
    let context = &service.context;
    context.health().lock().regions.insert(region, (ME, Lead::new(region, TERM, 0, 0)));
    service.upkeep.look_again(region);

    for (absent, leader) in [(None, Some(ME)), (Some(region), None)] {
        host.0.lock().absent = absent;
        host.0.lock().now += context.timing.pass;
        service.tick();
        assert_eq!(context.health().lock().leader(region, context.now()), leader);
    }

    // The other stores may have missed that beat.
    host.0.lock().now += context.timing.pass;
    let pass = service.upkeep.tick(&|_| false).pass.expect("a pass is due");
    assert!(pass.resigned.contains(&(region, TERM)));
}

#[test]
fn a_replica_without_a_leader_asks_the_one_whose_beats_go_on() {
    let scene = Scene::new(None);
    let context = &scene.service.context;
    let beat = || {
        let leads = vec![Lead::new(RegionId::FIRST, TERM, 0, 0)];
        context.health().lock().hear(TWO, Beat { leads, ..Beat::default() }, context.now());
    };
    let tick = || {
        scene.service.tick();
        scene.host.0.lock().now += Duration::from_millis(10);
    };

    // It may have failed since its last beat, and the outcome of a request would then be unknown.
    beat();
    let answer = scene.write();
    (0..3).for_each(|_| tick());
    assert!(scene.is_quiet());

    beat();
    tick();
    scene.answer_request(&done());
    assert_eq!(answer.try_recv(), Ok(done()));
}

/// Without its record, the remaining share of a committed transaction would be discarded.
#[test]
fn a_record_is_only_forgotten_once_each_share_is_finished() {
    let refused = || Err(Refusal::Busy.into());
    for answers in [[done(), done()], [refused(), done()], [done(), refused()]] {
        let scene = Scene::new(Some(TWO));
        let router = Arc::clone(&scene.service.router);
        let ticket = |index| Ticket { region: RegionId::FIRST, index };
        let releases = vec![(ticket(2), None), (ticket(3), None)];
        task::spawn(async move { drop(router.finish(Some(ticket(1)), releases).await) });

        let requests = std::mem::take(&mut scene.host.0.lock().requests);
        assert_eq!(requests.len(), answers.len());
        for ((from, id, _), answer) in requests.into_iter().zip(&answers) {
            scene.service.on_reply(from, id, answer::encode(answer));
        }
        scene.service.router.tick();
        if !answers.contains(&refused()) {
            let (from, id, body) = scene.request();
            assert!(body.ends_with(&Step::Forget(vec![1]).encode()));
            scene.service.on_reply(from, id, answer::encode(&done()));
        }
        assert!(scene.is_quiet(), "{answers:?}");
    }
}

#[test]
fn a_follower_that_catches_up_waits_for_the_lock_on_the_first_region() {
    let (mut rig, ..) = Rig::halves();
    let (lock, _) = rig.try_lock(RegionId::FIRST, None, Scope::Region, Request::default()).unwrap();
    let host = Arc::new(Fake(Mutex::new(Seen { leader: Some(TWO), ..Seen::default() })));
    let service = KvService::new(host.clone(), ServiceOptions::new(&mut rig.leader, 7));
    let confirm = || {
        let queries = std::mem::take(&mut host.0.lock().queries);
        queries.into_iter().for_each(|query| assert!(query.confirmed(RegionId::FIRST).is_none()));
    };

    let (callback, answer) = KvCallback::pair();
    service.router.serve_relayed(&Bytes::new(), Duration::MAX, callback);
    confirm();
    assert!(answer.is_empty(), "{:?}", answer.try_recv());

    rig.finish(lock, None);
    service.tick();
    confirm();
    assert!(matches!(answer.try_recv(), Ok(Ok(_))));
}
