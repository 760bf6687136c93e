//! Tests of what the lab's moving view needs from scripts, and of the help for those who type them.

use harness::lab::live::continued::ContinuedRun;

use super::*;

#[test]
fn stories_that_only_check_for_harm_also_satisfy_the_oracles() {
    let texts = stories().into_iter().map(|path| fs::read_to_string(path).expect("a story"));
    let texts: Vec<String> = texts.filter(|text| text.contains(" checks=harm")).collect();
    assert!(texts.len() >= 12, "{}", texts.len());

    for text in texts {
        let outcome = run_text(&text.replace(" checks=harm", ""), &Options::default());
        assert!(outcome.passed(), "{outcome:?}");
    }
}

#[test]
fn a_run_in_more_slices_than_a_script_has_commands_is_the_run_of_its_script() {
    let (mut run, start) = ContinuedRun::start("", "stores 3\n----\n", &Recorder::default());
    let mut parts = vec![start];
    parts.extend((1..=12_000).map(|n| run.go_on(3, &format!("run until={}us\n----\n", n * 20))));
    parts.push(run.go_on(6, "set leader x 1\n----\n\nrun 500us\n----\n"));

    let whole = run_commands("stores 3;run until=240ms;set leader x 1;run 500us");
    assert!(parts.iter().flat_map(events).eq(events(&whole)));
    assert_eq!(parts[parts.len() - 1]["clock"], whole["clock"]);
    assert_eq!(whole["clock"]["due"].as_object().map(Map::len), Some(2));
}

#[test]
fn links_are_cut_and_restored_in_both_kinds_of_script() {
    for (start, wait) in [
        ("stores 5 raft=plain", "run 20ms"),
        ("add-nodes 5 voters=(1,2,3,4,5) index=2", "stabilize"),
    ] {
        for (links, wins) in [
            ("partition 1 n2", false),
            ("partition 1 2;connect 1 3", true),
            ("partition 1 2;connect 1->3", false),
            ("partition 1 2;heal", true),
            ("cut 1 2 3 4", false),
            ("cut 1", true),
        ] {
            let run = run_commands(&format!("{start};{links};campaign n1;{wait}"));
            let has_won = events(&run).any(|event| event["states"]["1"]["role"] == "leader");
            assert_eq!((&run["wrong"], has_won), (&Value::Null, wins), "{start};{links}");
        }
    }
}

#[test]
fn one_of_several_messages_can_be_dropped() {
    let run = run_commands(
        "stores 2 raft=plain delay=20ms;campaign 1;run 5ms;campaign 1;run 5ms;drop 1->2 nth=2",
    );
    let lost = run["messages"].as_array().expect("messages").iter().map(|row| row[7] == true);
    assert_eq!(lost.collect::<Vec<_>>(), [false, true]);
}
