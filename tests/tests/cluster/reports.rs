//! A failed test explains itself.

use std::cell::Cell;
use std::panic::{self, AssertUnwindSafe};
use std::process::Command;
use std::sync::Once;
use std::{env, fs};

use harness::cluster::Patience;
use harness::filter::{Delay, Drop, Lossy, MessageKind, Which};
use harness::generic::Generic;
use harness::record::Recorder;
use harness::{Cluster, Op, RegionId, SimOptions, StoreId, ms};

thread_local! {
    static FILE_OF_PANIC: Cell<String> = Cell::default();
}

/// A test that has failed.
pub(crate) struct Failed {
    pub(crate) report: String,
    /// Empty if the report names none.
    pub(crate) page: String,
}

impl Failed {
    /// Reads and removes the page that a report names.
    pub(crate) fn of(report: String) -> Failed {
        assert!(report.lines().count() <= 32, "{report}");
        let line = report.lines().find_map(|line| line.strip_prefix("page: "));
        let page = line.map(|line| {
            let path = line.split_inclusive(".html").next().unwrap_or_default();
            let page = fs::read_to_string(path).expect("the page exists");
            fs::remove_file(path).expect("it can be removed");
            page
        });
        Failed { report, page: page.unwrap_or_default() }
    }

    #[track_caller]
    pub(crate) fn says(&self, parts: &[&str]) -> &Failed {
        for part in parts {
            assert!(self.report.contains(part), "{part:?} is missing in:\n{}", self.report);
        }
        self
    }

    /// The page must have these texts, and go up to the failure.
    #[track_caller]
    pub(crate) fn shows(&self, parts: &[&str]) {
        assert!(!self.page.contains("can't be repeated"), "{}", self.report);
        for part in parts.iter().chain([&r#""violation":true"#]) {
            assert!(
                self.page.contains(part),
                "{part:?} is missing in the page of:\n{}",
                self.report
            );
        }
    }
}

/// Returns the message of a panic, and the file that it blames.
pub(crate) fn panic_of(test: impl FnOnce()) -> (String, String) {
    static HOOK: Once = Once::new();
    HOOK.call_once(|| {
        let print = panic::take_hook();
        panic::set_hook(Box::new(move |info| {
            FILE_OF_PANIC.set(info.location().map(|at| at.file().to_owned()).unwrap_or_default());
            print(info);
        }));
    });

    let panic = panic::catch_unwind(AssertUnwindSafe(test)).expect_err("the test must fail");
    let text = panic.downcast_ref::<&str>().map(ToString::to_string);
    (text.or(panic.downcast_ref::<String>().cloned()).expect("a text"), FILE_OF_PANIC.take())
}

/// Runs a test that must fail at a line of its own.
#[track_caller]
pub(crate) fn fails(test: impl FnOnce()) -> Failed {
    let (report, file) = panic_of(test);
    assert_eq!(file, panic::Location::caller().file(), "{report}");
    Failed::of(report)
}

fn lose_majority(cluster: &mut Cluster) {
    cluster.stop_server(StoreId(2));
    cluster.isolate(StoreId(1));
}

#[test]
fn a_wait_names_what_was_in_the_way() {
    let mut cluster = Cluster::sim(3, 42);
    cluster.must_put("k", "v");
    lose_majority(&mut cluster);

    fails(|| cluster.must_put("k", "<b>"))
        .says(&[
            "waiting for `set k <b>`: not within 20000 ms",
            "in the way: store 2 is down; store 1 is cut off from stores 2 and 3; region 1 on",
            "store 3, region 1: ",
            "seed 42, at 2",
        ])
        .shows(&[
            ": set k v",
            r"set k \u003cb>",
            r#""cuts":[[1,2],[1,3],[2,1],[3,1]]"#,
            "rest of the wait",
        ]);
}

#[test]
fn a_report_shows_the_region_of_the_key() {
    let mut cluster = Cluster::sim(3, 1);
    let region = cluster.must_split("m").id;
    cluster.set_patience(Patience { must: ms(10), ..Default::default() });
    fails(|| cluster.must_get_on(StoreId(1), "x", "v"))
        .says(&[&format!("store 1, region {region}:")]);
}

#[test]
fn a_report_prefers_the_regions_that_were_used_last() {
    let mut cluster = Cluster::sim(5, 1);
    let [.., unused, used] = ["b", "c", "d", "e", "f"].map(|key| cluster.must_split(key).id);
    cluster.must_put("fig", "v");
    cluster.set_patience(Patience { must: ms(10), ..Default::default() });

    let failed = fails(|| cluster.wait_for("nothing", |_| None::<()>));
    failed.says(&[", region 1:", &format!(", region {used}:"), " peers\n"]);
    assert!(!failed.report.contains(&format!(", region {unused}:")), "{}", failed.report);
}

#[test]
fn every_wait_blames_the_test() {
    const ONE: StoreId = StoreId(1);
    let calls: [fn(&mut Cluster, RegionId); 14] = [
        |cluster, _| cluster.must_get("k", "v"),
        |cluster, _| cluster.must_delete("k"),
        |cluster, _| _ = cluster.scan_regions("", ""),
        |cluster, region| _ = cluster.snap(region),
        |cluster, _| cluster.must_get_on(ONE, "k", "v"),
        |cluster, _| cluster.barrier_on(StoreId(2)),
        |cluster, _| cluster.transfer_leader(StoreId(2)),
        |cluster, region| cluster.must_transfer_leader(region, StoreId(2)),
        |cluster, _| _ = cluster.must_split("x"),
        |cluster, region| cluster.must_merge(region),
        |cluster, region| cluster.must_remove_peer(region, ONE),
        |cluster, _| _ = cluster.must_join(None),
        |cluster, _| cluster.must_leave(ONE),
        |cluster, _| {
            cluster.stores().into_iter().for_each(|store| cluster.stop_server(store));
            cluster.must_agree_in_all_regions();
        },
    ];
    for call in calls {
        let mut cluster = Cluster::sim(3, 1);
        let region = cluster.must_split("m").id;
        cluster.set_patience(Patience { request: ms(10), must: ms(10), poll: ms(2) });
        lose_majority(&mut cluster);
        fails(|| call(&mut cluster, region));
    }
}

/// The page would say if the repetition had another trace.
#[test]
fn a_page_repeats_random_filters_splits_joins_and_crashes() {
    let mut cluster = Cluster::sim(3, 5);
    Generic { unreliable: true, rounds: 1, round: ms(100), ..Generic::new(5) }.run(&mut cluster);
    cluster.add_filter(Lossy::new(5, 1));
    cluster.add_filter(Drop(Which::kind(MessageKind::Append).times(3)));
    cluster.add_filter(Delay::new(Which::all().to(StoreId(3)), ms(0)..ms(5), 2));
    cluster.transfer_leader(StoreId(1));
    cluster.must_split("m");
    cluster.must_join(None);
    cluster.crash_server(StoreId(2));
    cluster.submit(StoreId(1), Op::put("x", "y").into());
    cluster.start_server(StoreId(2));
    cluster.must_put("last", "one");

    cluster.set_patience(Patience { must: ms(10), ..Default::default() });
    fails(|| cluster.must_get_on(StoreId(1), "last", "two"))
        .says(&["5% of all messages are dropped", "messages to store 3 are delayed by up to 5 ms"])
        .shows(&["n4 starts", "n2 stops: power lost", "set last one"]);
}

#[test]
fn a_page_ends_where_the_test_has_taken_over_unless_it_has_a_recorder() {
    let run = |recorder| {
        let mut cluster = Cluster::simulated(SimOptions { recorder, ..SimOptions::new(1, 3) });
        cluster.must_put("before", "v");
        cluster.sim_mut().expect("a simulation").world_mut().hang_disk(StoreId(1), ms(100_000));
        cluster.set_patience(Patience { must: ms(10), ..Default::default() });
        cluster.submit(StoreId(1), Op::put("during", "v").into());
        cluster.run_for(ms(10));
        fails(|| cluster.must_put("after", "v"))
    };

    let partial = run(None);
    partial.says(&["the disk of store 1 hangs"]);
    assert!(partial.page.contains("can't be repeated. `SimOptions::recorder`"));
    assert!(partial.page.contains("set before v") && !partial.page.contains("n1: set after v"));
    run(Some(Recorder::default())).shows(&["set before v", "n1: set after v"]);
}

#[test]
fn a_slow_disk_is_in_the_report_and_in_the_page() {
    let mut cluster = Cluster::sim(1, 1);
    cluster.must_put("k", "soon");
    cluster.slow_disk(StoreId(1), ms(50));
    let began = cluster.now();
    cluster.must_put("k", "late");
    assert!(cluster.now() - began >= ms(50));

    cluster.set_patience(Patience { must: ms(10), ..Default::default() });
    fails(|| cluster.must_get_on(StoreId(1), "k", "soon"))
        .says(&["each sync of store 1 takes 50 ms more"])
        .shows(&["Each sync of n1 takes 50 ms more", "set k late"]);
}

#[test]
fn a_long_run_has_a_page_of_its_end() {
    let mut cluster = Cluster::sim(3, 1);
    (0..2000).for_each(|n| cluster.must_put(format!("key-{n}"), "v"));

    cluster.set_patience(Patience { must: ms(10), ..Default::default() });
    let failed = fails(|| cluster.must_get_on(StoreId(1), "key-0", "other"));
    failed.shows(&["The run so far is not shown", "set key-1999 v"]);
    assert!(!failed.page.contains("set key-1 v") && failed.page.len() < 4 << 20);
}

#[test]
fn a_cluster_on_threads_has_a_report_without_a_page() {
    let mut cluster = Cluster::threads(3);
    lose_majority(&mut cluster);
    cluster.set_patience(Patience { must: ms(10), ..Default::default() });

    let failed = fails(|| cluster.must_get_on(StoreId(3), "k", "v"));
    failed.says(&["k = v on store 3", "store 2 is down; store 1 is cut off", "real threads"]);
    assert_eq!(failed.page, "");
}

/// The test starts itself, to see all that a failure prints.
#[test]
fn an_assertion_of_the_test_gets_the_report_too() {
    const NAME: &str = "reports::an_assertion_of_the_test_gets_the_report_too";
    if env::var_os("RAFTKV_MUST_FAIL").is_some() {
        let mut cluster = Cluster::sim(7, 9);
        cluster.stop_server(StoreId(7));
        assert_eq!(cluster.get("k"), Some("v".into()));
    }

    let mut test = Command::new(env::current_exe().expect("this program"));
    test.args(["--exact", NAME]).env("RAFTKV_MUST_FAIL", "1").env("RUST_BACKTRACE", "0");
    let printed = String::from_utf8(test.output().expect("it runs").stdout).expect("text");
    Failed::of(printed)
        .says(&["panicked at tests/tests/cluster/reports.rs", "store 7 is down", "seed 9"])
        .shows(&["get k"]);
}
