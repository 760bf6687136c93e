//! Tests how scripts share a store, with workers that only run when they are told to.

use std::cell::Cell;

use super::*;
use crate::redis::script::workspace::Workspace;
use crate::redis::script::{Pace, Script, Work};

const MIB: u64 = 1 << 20;

thread_local! {
    static CPU_TIME: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// A host whose clock advances by this much during the next run.
    static STALL: Cell<Option<(Arc<Fake>, Duration)>> = const { Cell::new(None) };
}

/// A script is the milliseconds and the MiB that it needs.
fn evaluate(script: &Script, workspace: &mut Workspace<'_, '_>) -> Result<Bytes, String> {
    CPU_TIME.set(CPU_TIME.get() + Duration::from_millis(script.source[0].into()));
    if let Some((host, time)) = STALL.take() {
        host.0.lock().now += time;
    }
    if u64::from(script.source[1]) * MIB > workspace.usage.memory_max {
        workspace.ask_for_memory();
        return Err("OOM".into());
    }
    workspace.must_stop().map_or(Ok("done".into()), |why| Err(why.into()))
}

/// A store that has used 88 of its 128 MiB.
struct Store {
    scene: Scene,
    queue: Arc<Mutex<Vec<(Pace, Work)>>>,
}

impl Store {
    fn new() -> Store {
        let queue = Arc::new(Mutex::new(Vec::new()));
        let spawned = Arc::clone(&queue);
        let scene = Scene::with(Some(ME), |options| {
            options.memory_max = 128 * MIB;
            options.memory_used = Box::new(|| 88 * MIB);
            options.interpreter = Interpreter {
                evaluate,
                spawn: Box::new(move |pace, _, work| spawned.lock().push((pace, work))),
                cpu_time: Some(|| CPU_TIME.get()),
                ..Interpreter::default()
            };
        });
        Store { scene, queue }
    }

    /// Sends a script. All have the same key.
    fn send(&self, ms: u8, mib: u8) -> Receiver<Answer> {
        let (callback, answer) = KvCallback::pair();
        let program = Program::eval(vec![ms, mib], vec!["k".into()], Vec::new());
        self.scene.service.run_program(program, callback);
        answer
    }

    /// Runs the workers of one pace until they are idle.
    fn work(&self, pace: Pace) {
        loop {
            let queries = std::mem::take(&mut self.scene.host.0.lock().queries);
            queries.into_iter().for_each(|it| assert!(it.confirmed(RegionId::FIRST).is_none()));

            let next = self.queue.lock().extract_if(.., |it| it.0 == pace).next();
            let Some((_, work)) = next else { return };
            work();
        }
    }
}

fn reply(answer: &Receiver<Answer>) -> Bytes {
    match only(&mut answer.try_recv().unwrap().unwrap().results) {
        OpResult::Value(Some(reply)) => reply,
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_script_does_not_wait_for_longer_ones_even_if_they_have_its_key() {
    let store = Store::new();
    let mut answers = vec![store.send(200, 0), store.send(10, 0), store.send(0, 0)];
    for pace in [Pace::Brief, Pace::Quick, Pace::Slow] {
        store.work(pace);
        assert_eq!(reply(&answers.pop().unwrap()), "done");
        assert!(answers.iter().all(Receiver::is_empty));
    }
}

#[test]
fn large_scripts_wait_for_their_worker_and_get_half_of_the_free_memory() {
    let store = Store::new();
    let [large, too_large, small] = [20, 21, 1].map(|mib| store.send(0, mib));
    store.work(Pace::Brief);
    assert_eq!(reply(&small), "done");
    assert!(large.is_empty() && too_large.is_empty());

    store.work(Pace::Large);
    assert_eq!([reply(&large), reply(&too_large)], ["done", "-OOM\r\n"]);
}

#[test]
fn a_batch_only_tries_a_few_calls_of_a_script_that_overruns() {
    let store = Store::new();
    let long = [(); 100].map(|()| store.send(2, 0));
    let short = store.send(0, 0);
    let before = CPU_TIME.get();
    store.work(Pace::Brief);
    assert_eq!(reply(&short), "done");
    // The first call is a batch of its own.
    assert_eq!(CPU_TIME.get() - before, Duration::from_millis(3 * 2));

    store.work(Pace::Quick);
    assert!(long.iter().all(|answer| reply(answer) == "done"));
}

#[test]
fn a_stalled_script_goes_on_until_its_client_is_about_to_give_up() {
    let store = Store::new();
    let [stalled, abandoned] = [1, 2].map(|timeouts| {
        let time = timeouts * store.scene.service.context.timing.timeout;
        STALL.set(Some((Arc::clone(&store.scene.host), time)));
        let answer = store.send(0, 0);
        store.work(Pace::Brief);
        answer
    });
    assert_eq!(reply(&stalled), "done");
    assert_eq!(abandoned.try_recv(), Ok(Err(Error::Contended)));
}

/// Returns a leader whose scripts only read their key.
fn reading_scene() -> Scene {
    Scene::with(Some(ME), |options| {
        options.interpreter.evaluate = |script, workspace| {
            let read = Op::get(script.keys[0].clone());
            workspace.execute(&read, &mut workspace.budget(), &mut Cancelled::default());
            Ok(Bytes::new())
        };
    })
}

/// Starts a script on the missing key `k`, and a plain command.
fn run_pipeline(scene: &Scene, plain: Op) -> Receiver<Answer> {
    let mut program = Program::eval("", vec!["k".into()], Vec::new());
    program.ops.push(plain);
    let (callback, answer) = KvCallback::pair();
    scene.service.run_program(program, callback);
    answer
}

/// Also returns the callback of its commit.
fn guessed_pipeline() -> (Scene, Receiver<Answer>, KvCallback) {
    let scene = reading_scene();
    let answer = run_pipeline(&scene, Op::delete("other"));
    assert!(answer.is_empty() && scene.host.0.lock().queries.is_empty());

    let Proposal { body, callback, .. } = scene.proposal();
    let check = Op::Check { key: "k".into(), value: None, expires: -2, dependent: 1 };
    assert_eq!(Request::decode(&body).unwrap().ops, [Op::exists("k"), check, Op::delete("other")]);
    (scene, answer, callback)
}

#[test]
fn a_guess_only_answers_after_its_commit_on_this_store() {
    let checked =
        |holds| Ok(Response { results: [false, holds, false].map(OpResult::Exists).into() });
    let (_scene, answer, commit) = guessed_pipeline();
    commit.answer(checked(true));
    assert!(answer.try_recv().unwrap().is_ok());

    for failure in [checked(false), not_leader(Some(TWO)), Err(Error::OutOfMemory)] {
        let (scene, answer, commit) = guessed_pipeline();
        commit.answer(failure);
        assert!(answer.is_empty() && scene.is_quiet());

        scene.confirm();
        assert!(answer.is_empty());
        assert_eq!(scene.commit().ops.last(), Some(&Op::delete("other")));
    }
}

#[test]
fn a_pipeline_that_writes_nothing_takes_a_real_read_and_no_commit() {
    for plain in [Op::get("other"), Op::delete("k")] {
        let scene = reading_scene();
        let answer = run_pipeline(&scene, plain);
        assert!(answer.is_empty() && scene.is_quiet());

        scene.confirm();
        assert!(answer.try_recv().unwrap().is_ok() && scene.is_quiet());
    }
}

#[test]
fn a_guess_never_runs_again_after_an_unknown_outcome() {
    let (scene, answer, commit) = guessed_pipeline();
    commit.answer(Err(Unknown::Overtaken.into()));
    assert_eq!(answer.try_recv(), Ok(Err(Unknown::Overtaken.into())));
    assert!(scene.is_quiet() && scene.host.0.lock().queries.is_empty());
}

#[test]
fn a_plain_write_beside_a_script_waits_at_the_fence_of_another() {
    let scene = reading_scene();
    let fence = |keys: &[u32]| {
        let body = crate::service::leader::fences::encode(1, keys);
        scene.service.router.leader.serve_fence(RegionId::FIRST, &body).unwrap();
    };
    fence(&[crate::engine::rows::ledger::hash(b"hot")]);
    let _answer = run_pipeline(&scene, Op::add("hot", 1));
    assert!(scene.is_quiet());

    fence(&[]);
    assert_eq!(scene.commit().ops.last(), Some(&Op::add("hot", 1)));
}
