//! A test that doesn't do what it says fails.

use harness::filter::{Delay, Drop, Duplicate, Lossy, Which};
use harness::{Cluster, Op, RegionId, Request, SimOptions, StoreId, ms};

use crate::reports::{Failed, fails, panic_of};

const ONE: StoreId = StoreId(1);
const TWO: StoreId = StoreId(2);
const NEXT: StoreId = StoreId(4);

#[test]
fn a_store_must_exist() {
    let calls: [fn(&mut Cluster, StoreId); 18] = [
        |cluster, store| cluster.partition(&[ONE], &[TWO, store]),
        |cluster, store| cluster.isolate(store),
        |cluster, store| cluster.add_filter(Drop(Which::all().to(store))),
        |cluster, store| cluster.add_filter(Delay::new(Which::all().from(store), 0..1, 1)),
        |cluster, store| cluster.add_filter(Duplicate::new(Which::all().to(store), 0..1, 1)),
        |cluster, store| cluster.stop_server(store),
        |cluster, store| cluster.crash_server(store),
        |cluster, store| cluster.start_server(store),
        |cluster, store| cluster.transfer_leader(store),
        |cluster, store| cluster.barrier_on(store),
        |cluster, store| cluster.must_get_none_on(store, "k"),
        |cluster, store| cluster.must_none_peer(RegionId::FIRST, store),
        |cluster, store| cluster.must_leave(store),
        |cluster, store| _ = cluster.wait_leader_among(&[ONE, store]),
        |cluster, store| _ = cluster.submit(store, Op::get("k").into()),
        |cluster, store| _ = cluster.route(store, Op::get("k").into()),
        |cluster, store| _ = cluster.call_command(store, Op::get("k").into()),
        |cluster, store| _ = cluster.route_within(store, Op::get("k").into(), ms(10)),
    ];
    for call in calls {
        for store in [0, 9] {
            fails(|| call(&mut Cluster::sim(3, 1), StoreId(store)))
                .says(&[&format!("there is no store {store}; the cluster has stores 1, 2 and 3")]);
        }
    }
}

#[test]
fn other_mistakes_say_what_is_wrong() {
    let cluster = || Cluster::sim(3, 1);
    let (stopped, mut without_one) = ("store 1 is down", cluster());
    without_one.stop_server(ONE);

    fails(|| without_one.must_get_none_on(ONE, "k")).says(&[stopped]);
    fails(|| cluster().partition(&[ONE, TWO], &[TWO])).says(&["store 2 is on both sides"]);
    fails(|| cluster().partition(&[ONE], &[])).says(&["one side of the partition is empty"]);
    fails(|| cluster().turn_to(RegionId(5))).says(&["there is no region 5"]);
    fails(|| _ = cluster().others(NEXT)).says(&["there is no store 4"]);
    fails(|| _ = Cluster::sim(0, 1)).says(&["at least one store"]);
    fails(|| _ = Lossy::new(101, 1)).says(&["more than 100 percent"]);
    fails(|| _ = Which::all().to(ONE).to(TWO)).says(&["`to` is given both 1 and 2"]);
    fails(|| _ = Which::all().from(ONE).from(TWO)).says(&["`from` is given both"]);
    fails(|| _ = Which::all().region(RegionId(1)).region(RegionId(2))).says(&["`region` is"]);
    fails(|| _ = Which::all().times(1).times(2)).says(&["`times` is given both"]);
    let (long, short) = (ms(9), ms(1));
    fails(|| _ = Delay::new(Which::all(), long..short, 1)).says(&["reversed"]);
}

#[test]
fn a_filter_can_name_the_next_store_only_if_that_joins() {
    let (report, _) = panic_of(|| Cluster::sim(3, 1).isolate(NEXT));
    Failed::of(report).says(&["there is no store 4, which tests/tests/cluster/mistakes.rs:"]);

    let mut cluster = Cluster::sim(3, 1);
    cluster.add_filter(Drop(Which::all().to(NEXT).times(1)));
    assert_eq!(cluster.must_join(None), NEXT);
}

#[test]
fn a_filter_can_name_a_later_region_only_if_that_appears() {
    let filter = || Drop(Which::all().region(RegionId(2)).times(1));
    let (report, _) = panic_of(|| Cluster::sim(3, 1).add_filter(filter()));
    Failed::of(report).says(&["there is no region 2, which tests/tests/cluster/mistakes.rs:"]);

    let mut cluster = Cluster::sim(3, 1);
    cluster.add_filter(filter());
    cluster.must_split("m");
}

#[test]
fn a_random_division_of_all_stores_can_leave_one_side_empty() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.partition(&cluster.stores(), &[]);
    cluster.must_put("k", "v");
    cluster.must_agree();
}

#[test]
fn waiting_for_one_answer_loses_no_other() {
    let mut cluster = Cluster::sim(3, 1);
    let leader = cluster.wait_leader();
    let ticket = cluster.submit(leader, Op::put("k", "v").into());
    cluster.must_put("other", "v");

    assert!(matches!(cluster.poll(), Some((of, Ok(_))) if of == ticket));
    assert_eq!(cluster.poll(), None);
}

#[test]
fn a_healthy_leader_refuses_no_request_for_its_keys() {
    let mut split = Cluster::sim(3, 1);
    split.must_split("m");
    let fixed = Cluster::simulated(SimOptions { regions: 3, ..SimOptions::new(3, 1) });

    for mut cluster in [split, fixed] {
        let region = cluster.get_regions().pop().expect("there are three");
        let key = || region.start_key.clone();
        cluster.must_put(key(), "old");

        for op in [Op::put(key(), "new"), Op::get(key()), Op::scan(key(), "", 9)] {
            let leader = cluster.leader_of(region.id).expect("it has just answered");
            cluster.call_command(leader, op.clone().into()).unwrap();
            cluster.call_command_on_leader(op.clone().into()).unwrap();
            cluster.route_within(leader, op.clone().into(), ms(1000)).unwrap();
            cluster.submit(leader, op.into());
            cluster.wait_for("the answer", Cluster::poll).1.unwrap();
        }

        cluster.turn_to(RegionId::FIRST);
        let leader = cluster.wait_leader();
        cluster.call_command(leader, Op::get(key()).into()).expect_err("the test has chosen");
    }
}

#[test]
fn a_request_to_one_peer_must_fit_into_one_region() {
    let mut cluster = Cluster::sim(3, 1);
    cluster.must_split("m");
    let both = Request::new(vec![Op::get("a"), Op::get("z")]);
    let region = cluster.get_region("a").id;
    let leader = cluster.wait_for("a leader", |it| it.leader_of(region));
    let refused = cluster.call_command(leader, both).expect_err("z is in another region");
    assert!(refused.to_string().ends_with(&format!("is not in region {region}")), "{refused}");

    for end in ["m", "z"] {
        cluster.call_command_on_leader(Op::scan("", end, 9).into()).unwrap();
    }
}
