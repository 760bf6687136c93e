//! Leadership goes to a fit store, and an operator's transfer only succeeds once it has arrived.

use harness::cluster::Cluster;
use harness::sim::{Time, ms};
use kv_db::service::Trouble;
use kv_db::{Op, OpResult};
use raftstore::{RegionId, StoreId};

use crate::half_broken::{started, with_leader_zone};
use crate::outages::ask;

const S1: StoreId = StoreId(1);
const S2: StoreId = StoreId(2);
const S3: StoreId = StoreId(3);
const S5: StoreId = StoreId(5);
const FIRST: RegionId = RegionId::FIRST;

/// Of the services.
const TIMEOUT: Time = ms(500);

/// Faults that begin at once, so no beat has shown them yet.
const FAULTS: [fn(&mut Cluster, StoreId); 4] = [
    |cluster, store| cluster.crash_server(store),
    |cluster, store| cluster.sim_mut().expect("simulated").shut_down(store),
    |cluster, store| {
        cluster.sim_mut().expect("simulated").world_mut().hang_disk(store, 100 * TIMEOUT);
    },
    |cluster, store| cluster.sim_mut().expect("simulated").world_mut().pause(store, 100 * TIMEOUT),
];

/// Returns the reason of a failure.
fn transfer(
    cluster: &mut Cluster,
    through: StoreId,
    region: RegionId,
    to: StoreId,
) -> Result<(), String> {
    let began = cluster.now();
    let (answer, cause) =
        ask(cluster, through, |it, done| it.transfer_and_confirm(region, to, done));
    assert!(cluster.now() < began + 2 * TIMEOUT);

    match &answer.map_err(|why| format!("{why}. {}", cause.unwrap_or_default()))?.results[..] {
        [OpResult::Failed(why)] => Err(why.to_string()),
        _ => Ok(()),
    }
}

fn slow_disk(cluster: &mut Cluster, store: StoreId, delay: Time) {
    cluster.sim_mut().expect("simulated").world_mut().slow_disk(store, delay);
}

/// Makes S3 known as slow. Its next writes are fast, so only the beats tell.
fn expose_as_slow(cluster: &mut Cluster) {
    slow_disk(cluster, S3, ms(30));
    for _ in 0..75 {
        cluster.route_within(S1, Op::add("n", 1).into(), TIMEOUT).expect("no write fails");
        cluster.run_for(ms(20));
    }
    slow_disk(cluster, S3, 0);
    cluster.run_for(ms(40));
    cluster.with_service(S1, &mut |it| assert_eq!(it.stores()[2].trouble, Some(Trouble::Slow)));
}

/// Stops S1, and waits for less than an election timeout.
fn stop_leader(cluster: &mut Cluster) {
    cluster.sim_mut().expect("simulated").shut_down(S1);
    cluster.run_for(ms(70));
}

#[test]
fn a_stopping_leader_avoids_a_store_that_has_just_failed() {
    for (case, fault) in FAULTS.into_iter().enumerate() {
        let mut cluster = started(5);
        let region = cluster.must_split("m").id;
        cluster.must_transfer_leader(region, S1);
        cluster.run_for(2 * TIMEOUT);

        fault(&mut cluster, S5);
        stop_leader(&mut cluster);
        for leader in [FIRST, region].map(|id| cluster.leader_of(id)) {
            assert!(matches!(leader, Some(StoreId(2..=4))), "fault {case}: {leader:?}");
        }
    }
}

#[test]
fn a_slow_store_only_takes_over_if_no_other_can() {
    for (delay, successor) in [(ms(3), S2), (TIMEOUT, S3)] {
        let mut cluster = started(3);
        expose_as_slow(&mut cluster);
        slow_disk(&mut cluster, S2, delay);
        stop_leader(&mut cluster);
        assert_eq!(cluster.leader_of(FIRST), Some(successor));
    }
}

#[test]
fn a_transfer_through_any_store_succeeds_once_the_target_leads() {
    let mut cluster = started(5);
    let region = cluster.must_split("m").id;
    cluster.must_remove_peer(region, S5);
    cluster.must_none_peer(region, S5);

    for region in [FIRST, region] {
        for through in [S1, S2, S5] {
            for to in [S2, S2, S3, S1] {
                assert_eq!(transfer(&mut cluster, through, region, to), Ok(()));
                assert_eq!(cluster.leader_of(region), Some(to));
            }
        }
        assert_eq!(transfer(&mut cluster, S5, region, StoreId(9)), Err("no store 9".into()));
    }
    assert_eq!(transfer(&mut cluster, S1, region, S5), Err("no store 5".into()));
}

#[test]
fn a_transfer_to_a_failed_store_says_so_and_leaves_no_pin() {
    for (case, fault) in FAULTS.into_iter().enumerate() {
        for is_split in [false, true] {
            let mut cluster = with_leader_zone();
            let region = if is_split { cluster.must_split("m").id } else { FIRST };
            cluster.run_for(2 * TIMEOUT);

            fault(&mut cluster, S3);
            let why = transfer(&mut cluster, S2, region, S3).unwrap_err();
            assert!(why.contains("unknown") && why.contains("store 3"), "fault {case}: {why}");
            let why = transfer(&mut cluster, S1, region, S3).unwrap_err();
            assert!(why.contains("rejected") && why.contains("store 3"), "fault {case}: {why}");

            // Without a pin, the leader returns to its zone.
            cluster.sim_mut().expect("simulated").world_mut().transfer(region, S2).unwrap();
            cluster.wait_for("S2", |it| (it.leader_of(region) == Some(S2)).then_some(()));
            cluster.run_for(3 * TIMEOUT);
            assert_eq!(cluster.leader_of(region), Some(S1), "fault {case}");

            assert_eq!(transfer(&mut cluster, S1, region, S2), Ok(()));
            cluster.run_for(6 * TIMEOUT);
            assert_eq!(cluster.leader_of(region), Some(S2), "fault {case}");
        }
    }
}
