//! Tests batches with a tiny language in place of Lua.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use super::batch::{self, Input, Outcome, Task};
use super::workspace::Found;
use super::*;
use crate::command::{Condition, Expiry, OpResult};
use crate::machine::execute::rules::Cancelled;

const NOW: u64 = 5000;

/// Executes words like `incr:k`, and returns the last result. `follow:k` reads the key that `k`
/// names.
fn evaluate(script: &Script, workspace: &mut Workspace<'_, '_>) -> Result<Bytes, String> {
    let mut budget = workspace.budget();
    let mut run = |op| workspace.execute(&op, &mut budget, &mut Cancelled::default());
    let mut last = OpResult::Value(None);
    for word in str::from_utf8(&script.source).unwrap().split(' ') {
        let (verb, key) = word.split_once(':').ok_or("ERR failed")?;
        let key = Bytes::from(key.to_owned());
        last = match verb {
            "get" => run(Op::get(key)),
            "set" => run(Op::put(key, "set")),
            "incr" => run(Op::add(key, 1)),
            "del" => run(Op::delete(key)),
            "after" => run(expire(key, Expiry::After(70))),
            "at" => run(expire(key, Expiry::At(9000))),
            "ttl" => run(Op::ExpiresAt { key, remaining: true }),
            _ => match run(Op::get(key)) {
                OpResult::Value(Some(next)) => run(Op::get(next)),
                none => none,
            },
        };
    }
    Ok(format!("{last:?}").into())
}

fn expire(key: impl Into<Bytes>, expiry: Expiry) -> Op {
    Op::Expire { key: key.into(), expiry, condition: Condition::None, order: None }
}

fn put(key: &'static str, value: &'static str, expiry: Expiry) -> Op {
    let (key, value, condition) = (key.into(), value.into(), Condition::None);
    Op::PutExpiring { key, value, condition, expected: None, expiry, return_old: false }
}

/// `n` is a number, `t` one that expires, `p` names `x`, and `none` doesn't exist. `far` is in a
/// region whose clocks are an hour behind.
fn input() -> Input {
    let found = |value: Option<&'static str>, expires, remaining| Found {
        value: value.map(Bytes::from),
        expires,
        remaining,
    };
    let found = BTreeMap::from([
        ("n".into(), found(Some("1"), -1, -1)),
        ("t".into(), found(Some("1"), 6000, 1002)),
        ("far".into(), found(Some("1"), 6000, 3_601_000)),
        ("p".into(), found(Some("x"), -1, -1)),
        ("none".into(), found(None, -2, -2)),
    ]);
    Input { found, is_guess: false, now: NOW, time_of_day: 0, memory_max: u64::MAX }
}

fn check(key: &'static str, dependent: u32) -> Op {
    let Found { value, expires, .. } = input().found[key.as_bytes()].clone();
    Op::Check { key: key.into(), value, expires, dependent }
}

fn tasks(sources: &[&'static str]) -> Vec<Task> {
    let program = |source| Program::eval(source, Vec::new(), Vec::new());
    let task = |program| Task { program, seed: 0, pace: Pace::Quick, keys: [].into() };
    sources.iter().map(|source| task(program(*source))).collect()
}

/// Returns the replies, and the operations to commit.
fn run(sources: &[&'static str]) -> (Vec<Bytes>, Vec<Op>) {
    let outcome = batch::run(&mut tasks(sources), &input(), evaluate, &|| Duration::ZERO);
    let Outcome::Done { responses, commit } = outcome else { panic!("keys are missing") };
    let reply = |result| match result {
        OpResult::Value(Some(reply)) => reply,
        other => panic!("{other:?}"),
    };
    let replies = responses.into_iter().flat_map(|it| it.0).flatten().map(reply).collect();
    (replies, commit.unwrap_or_default().ops)
}

#[test]
fn a_batch_checks_what_it_has_read_and_writes_the_final_state() {
    let (replies, ops) = run(&["incr:n", "get:none incr:n", "set:blind get:blind"]);
    assert_eq!(replies[..2], ["Integer(2)", "Integer(3)"]);
    let writes = [put("blind", "set", Expiry::Never), put("n", "3", Expiry::Never)];
    assert_eq!(ops, [[check("n", 3), check("none", 2)], writes].concat());

    assert_eq!(run(&["get:n", "del:none"]).1, []);
}

#[test]
fn a_script_that_fails_writes_nothing_but_its_reads_are_checked() {
    let (replies, ops) = run(&["incr:n", "incr:n set:a get:p fail", "get:n"]);
    assert_eq!(replies, ["Integer(2)", "-ERR failed\r\n", "Value(Some(b\"2\"))"]);
    assert_eq!(ops, [check("n", 2), check("p", 1), put("n", "2", Expiry::Never)]);
}

#[test]
fn deadlines_are_committed_in_the_form_in_which_they_were_given() {
    for (source, writes) in [
        ("incr:t", vec![put("t", "2", Expiry::Keep)]),
        ("after:t", vec![expire("t", Expiry::After(70))]),
        ("at:t incr:t", vec![put("t", "2", Expiry::At(9000))]),
        ("del:t incr:t", vec![put("t", "1", Expiry::Never)]),
        ("at:t del:t", vec![Op::delete("t")]),
    ] {
        assert_eq!(run(&[source]).1, [vec![check("t", 1)], writes].concat(), "{source}");
    }
    assert_eq!(run(&["set:a del:a"]).1, [Op::put("a", ""), Op::delete("a")]);
}

#[test]
fn remaining_lifetimes_follow_the_clock_of_their_region() {
    assert_eq!(run(&["ttl:t", "ttl:far"]).0, ["Integer(1000)", "Integer(3601000)"]);
}

#[test]
fn one_run_finds_all_keys_that_are_missing() {
    let mut tasks = tasks(&["follow:p get:y", "incr:n"]);
    assert_eq!(batch::run(&mut tasks, &input(), evaluate, &|| Duration::ZERO), Outcome::Missed);
    assert_eq!(tasks[0].keys, ["p", "x", "y"].map(Bytes::from).into());
    assert_eq!(tasks[1].keys, ["n".into()].into());
}

thread_local! {
    static CLOCK: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// Like [`evaluate`], but a script that ends with `slow` then takes 100 ms.
fn evaluate_slowly(script: &Script, workspace: &mut Workspace<'_, '_>) -> Result<Bytes, String> {
    let reply = evaluate(script, workspace)?;
    if script.source.ends_with(b"slow") {
        CLOCK.set(CLOCK.get() + Duration::from_millis(100));
    }
    workspace.must_stop().map_or(Ok(reply), |why| Err(why.to_owned()))
}

/// Returns the number of results that aren't left for later, and the operations to commit.
fn run_slowly(tasks: &mut [Task]) -> (usize, Vec<Op>) {
    let outcome = batch::run(tasks, &input(), evaluate_slowly, &|| CLOCK.get());
    let Outcome::Done { responses, commit } = outcome else { panic!("keys are missing") };
    let results = responses.iter().flat_map(|it| &it.0).flatten();
    (results.filter(|it| it.exceeded().is_none()).count(), commit.unwrap_or_default().ops)
}

#[test]
fn a_slow_script_is_undone_and_gets_more_time_in_a_batch_of_its_own() {
    let once = (1, vec![check("n", 1), put("n", "2", Expiry::Never)]);
    let mut tasks = tasks(&["incr:n", "incr:n set:slow", "incr:n"]);
    assert_eq!(run_slowly(&mut tasks), once);
    assert!(tasks.iter().map(|it| it.pace).eq([Pace::Quick, Pace::Slow, Pace::Quick]));

    let (results, ops) = run_slowly(&mut tasks[1..]);
    assert_eq!((results, ops.last()), (1, Some(&put("slow", "set", Expiry::Never))));
}

#[test]
fn a_command_keeps_its_pace_where_a_script_would_lose_it() {
    let mut tasks = tasks(&["", "set:a", "get:n"]);
    let args = ["setrange", "n", "9", "x"].map(Bytes::from).into();
    tasks[0].program.scripts[0].1 = Script::command(vec!["n".into()], args);

    let input = Input { memory_max: 1, ..input() };
    for (task, step_ms) in tasks.iter_mut().zip([2, 0, 2]) {
        let clock = || CLOCK.replace(CLOCK.get() + Duration::from_millis(step_ms));
        task.pace = Pace::Brief;
        batch::run([task], &input, evaluate, &clock);
    }
    assert!(tasks.iter().map(|it| it.pace).eq([Pace::Brief, Pace::Large, Pace::Quick]));
}

#[test]
fn a_pipeline_ends_before_a_slow_script() {
    let mut tasks = tasks(&["incr:n", "incr:n set:slow"]);
    let slow = tasks.remove(1).program.scripts.remove(0).1;
    let at = Script::add_slot(&mut tasks[0].program.ops);
    tasks[0].program.scripts.push((at, slow));

    assert_eq!(run_slowly(&mut tasks), (1, vec![check("n", 1), put("n", "2", Expiry::Never)]));
    assert_eq!(tasks[0].pace, Pace::Quick);
}

#[test]
fn a_program_is_decoded_whole_or_not_at_all() {
    let mut program = Program::eval("source", vec!["key".into()], vec!["".into(), "arg".into()]);
    program.ops.push(Op::put("k", "v"));
    (program.scripts[0].1.mode, program.scripts[0].1.is_resp3) = (Mode::ReadOnly, true);

    let bytes = program.encode().unwrap();
    assert_eq!(Program::decode(&bytes), Ok(program));
    assert!((0..bytes.len()).all(|len| Program::decode(&bytes.slice(..len)).is_err()));
}

/// Runs a transaction of computed commands without an interpreter, and returns its commit.
fn compute(lines: &[&'static str], clock: &dyn Fn() -> Duration) -> Vec<Op> {
    let mut program = Program { is_transaction: true, ..Program::default() };
    for line in lines {
        let command = Script::command(Vec::new(), line.split(' ').map(Bytes::from).collect());
        program.scripts.push((Script::add_slot(&mut program.ops), command));
    }

    let mut task = Task { program, pace: Pace::Slow, ..tasks(&[""]).remove(0) };
    let outcome = batch::run([&mut task], &input(), Interpreter::default().evaluate, clock);
    let Outcome::Done { commit, .. } = outcome else { panic!("keys are missing") };
    commit.unwrap_or_default().ops
}

#[test]
fn a_copy_expires_with_its_source_even_if_the_clocks_of_their_regions_differ() {
    for (line, source, expiry) in [
        ("COPY n x REPLACE", "n", Expiry::Never),
        ("COPY t x REPLACE", "t", Expiry::At(6000)),
        ("COPY far x REPLACE", "far", Expiry::After(3_601_000)),
    ] {
        assert_eq!(compute(&[line], &|| Duration::ZERO), [check(source, 1), put("x", "1", expiry)]);
    }
}

#[test]
fn a_transaction_has_no_effect_if_its_commands_run_out_of_time() {
    let now = Cell::new(Duration::ZERO);
    let clock = || now.replace(now.get() + Duration::from_millis(100));
    assert_ne!(compute(&["INCRBYFLOAT n 1"; 2], &clock), []);
    assert_eq!(compute(&["INCRBYFLOAT n 1"; 20], &clock), []);
}
