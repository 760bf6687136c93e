//! Scripts with several regions, and their recordings.

use std::collections::BTreeMap;

use harness::lab::live;
use serde_json::{Map, Value, json};

use super::{events, story};

/// Region 2 has the keys before m, and region 4 the others.
const SPLIT: &str = "stores 3 services=on compare=off;campaign 1;run 200ms;split 1 at=m;run 700ms";

/// Runs commands that are separated by `;`.
fn run(commands: &str) -> Value {
    live::run("", &commands.split(';').map(|it| format!("{it}\n----\n\n")).collect::<String>())
}

fn answers(run: &Value) -> Vec<&Value> {
    events(run).filter(|event| event["client"] == "told").collect()
}

/// Returns the last state of each replica that is left.
fn replicas(run: &Value) -> BTreeMap<&str, Map<String, Value>> {
    let mut replicas = BTreeMap::<_, Map<_, _>>::new();
    for (name, state) in events(run).filter_map(|event| event["states"].as_object()).flatten() {
        match state.as_object() {
            Some(state) => replicas.entry(name.as_str()).or_default().extend(state.clone()),
            None => drop(replicas.remove(name.as_str())),
        }
    }
    replicas
}

#[test]
fn an_answer_is_explained_by_the_log_of_its_region() {
    let run = story("split");
    let [_, refused, done] = answers(&run)[..] else { panic!("three answers") };
    let proposed = "n1 has proposed it as entry 6 from term 1";
    assert_eq!(refused["why"]["conditions"][0], json!([proposed, true]));
    assert_eq!(done["region"], 2);

    let proposed = "n1 has proposed it in region 2 as entry 3 from term 2";
    assert_eq!(done["why"]["conditions"][0], json!([proposed, true]));
    assert_eq!(run["entries"]["3@2/2"], "set x 2");
}

#[test]
fn each_request_of_a_batch_is_explained_by_its_commit() {
    let run = run(&format!("{SPLIT};mset 1 a 1 x 1;mset 2 b 2 y 2;mset 3 z 3 c 3;run 100ms"));
    let reasons: Vec<_> = answers(&run).iter().map(|told| &told["why"]["conditions"]).collect();
    assert!(reasons[0] != reasons[1] && reasons[1] == reasons[2], "{reasons:?}");
    for reason in reasons.iter().map(ToString::to_string) {
        assert!(reason.contains("commits it for all") && !reason.contains("false"), "{reason}");
    }
}

#[test]
fn a_replica_that_has_moved_is_called_by_its_store() {
    let moves = "move 1 region=4 to=(1,2);run 900ms;move 1 region=4 to=(2,3);run 900ms";
    let run =
        run(&format!("{SPLIT};{moves};transfer 3 region=4;run 200ms;set 1 x 1;state region=4"));
    let replicas = replicas(&run);
    assert!(!replicas.contains_key("1/4"));
    assert_eq!([&replicas["2/4"]["leader"], &replicas["2/4"]["vote"]], [3, 3]);
    assert_eq!(replicas["3/4"]["range"]["members"], "voters n2 n3");
    assert_eq!(answers(&run)[0]["why"]["conditions"][0][0], "n1 has no replica of region 4");

    let text = run.to_string();
    assert!(!(4..10).any(|peer| text.contains(&format!(" n{peer}"))));
    assert!(text.contains("n1 has no replica\\nn2@") && text.contains("\\nn3@"));
}

#[test]
fn a_message_leaves_and_arrives_in_events_of_its_region() {
    let faults = "mset 1 a 1 x 1;run 2ms;cut 1 3;run 8ms;power-off 2;run 50ms;start 2;run 300ms";
    for run in [story("move"), story("transaction"), run(&format!("{SPLIT};{faults}"))] {
        for row in run["messages"].as_array().expect("messages") {
            let [sent, end] = [3, 4].map(|field| row[field].as_u64().map(|e| e as usize));
            let ends = [(sent.filter(|e| *e > 0), 0), (end.filter(|_| row[7] != true), 1)];
            for (event, store) in
                ends.into_iter().filter_map(|(e, field)| Some((&run["events"][e?], &row[field])))
            {
                assert_eq!(event["server"], *store, "{row} {event}");
                assert_eq!(event["region"].as_u64().unwrap_or(1), row[8].as_u64().unwrap_or(1));
            }
        }
    }
}

#[test]
fn clear_only_drops_the_events_before_it() {
    let [whole, cleared] =
        ["", "clear;"].map(|clear| run(&format!("{SPLIT};mset 1 a 1 x 1;run 1ms;{clear}run 99ms")));
    let texts = |run| events(run).map(|event| &event["text"]).collect::<Vec<_>>();
    assert!(texts(&cleared).len() < texts(&whole).len() / 2);
    assert!(texts(&whole).ends_with(&texts(&cleared)[1..]));
    assert_eq!(replicas(&whole), replicas(&cleared));
}

#[test]
fn plain_raft_has_no_pre_votes_and_keeps_a_leader_that_is_cut_off() {
    for (option, has_extras) in [("raft=plain", false), ("", true)] {
        let commands = "campaign 1;run 50ms;kill 2;start 2;kill 3;start 3;cut 1 2 3;run 600ms";
        let run = run(&format!("stores 3 {option};{commands}"));
        assert_eq!(run["types"].get("PreVote").is_some(), has_extras);
        assert_eq!(replicas(&run)["1"]["role"] != "leader", has_extras);
    }
    assert_eq!(story("election")["types"].get("PreVote"), None);
}

#[test]
fn a_wrong_command_says_what_is_wrong() {
    let with_regions = [
        ("move 1 2 3", "as in `move 1 region=2 to=(1,2,4)`"),
        ("move 1 region=1 to=(1,2)", "region 1 stays on every store"),
        ("move 1 region=3 to=(1,2)", "no running store has region 3"),
        ("move 1 region=2 to=(1,9)", "there is no store 9"),
        ("kill 1;move 1 region=2 to=2", "move needs a running store"),
        ("move 1 region=2 to=(1,2);run 900ms;campaign 3 region=2", "store 3 has no replica"),
        (&["split 1 at=b"; 6].join(";"), "at most 6 splits"),
    ];
    let others = [
        ("stores 3;mset 1", "give each key a value"),
        ("stores 3;mset 1 a 1 x", "give each key a value"),
        ("stores 3;mset 1 a=1 x=2", "give each key a value"),
        ("stores 3;split 1 at=m", "services=on"),
        ("stores 3 raft=simple", "is not raft=plain"),
    ];

    let with_regions =
        with_regions.map(|(commands, error)| (run(&format!("{SPLIT};{commands}")), error));
    for (run, error) in with_regions.into_iter().chain(others.map(|(all, error)| (run(all), error)))
    {
        assert!(run["wrong"].to_string().contains(error), "{error}: {}", run["wrong"]);
    }
}
