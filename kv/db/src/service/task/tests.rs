use std::future::poll_fn;
use std::sync::Barrier;
use std::thread;

use crossbeam::channel::{Receiver, bounded, unbounded};

use super::*;

fn pair<T>() -> (Done<T>, Reply<T>) {
    let mut kept = None;
    let reply = Reply::of(|done| kept = Some(done));
    (kept.unwrap(), reply)
}

fn answers(
    procedure: impl Future<Output = Result<usize, Failure>> + Send + 'static,
) -> Receiver<Answer<usize>> {
    let (sender, receiver) = unbounded();
    answer(KvCallback::new(move |answer| sender.send(answer).unwrap()), procedure);
    receiver
}

/// The task lets the other threads complete its replies in the middle of a poll, after it has looked
/// at them. Only their wakes can make it look again.
#[test]
fn no_wake_from_another_thread_is_lost() {
    const THREADS: usize = 4;
    let (orders, work) = bounded::<Done<usize>>(0);
    let (report, reports) = unbounded();
    let serve = || {
        for done in &work {
            done.send(1);
            report.send(()).unwrap();
        }
    };

    thread::scope(|scope| {
        (0..THREADS).for_each(|_| drop(scope.spawn(serve)));
        let answer = answers(async move {
            let mut sum = 0;
            for _ in 0..100 {
                let (mut pending, mut replies): (Vec<_>, Vec<_>) =
                    (0..THREADS).map(|_| pair()).unzip();
                let round = poll_fn(|context| {
                    replies.retain_mut(|reply| {
                        Pin::new(reply).poll(context).map(|one| sum += one).is_pending()
                    });
                    let sent = pending.drain(..).map(|done| orders.send(done).unwrap()).count();
                    reports.iter().take(sent).for_each(drop);
                    if replies.is_empty() { Poll::Ready(()) } else { Poll::Pending }
                });
                round.await;
            }
            Ok(sum)
        });
        assert_eq!(Vec::from_iter(answer), [Ok(100 * THREADS)]);
    });
}

/// In each round, one thread wakes the task just as another completes or drops its second reply.
#[test]
fn threads_that_race_to_wake_a_task_finish_it_once() {
    let rounds = (0..1000).map(|_| {
        let [(left, one), (right, other)] = [pair(), pair()];
        let sum = async { Ok(all(vec![one, other]).await.into_iter().sum()) };
        ((left, right), answers(sum))
    });
    let ((left, right), answers): ((Vec<_>, Vec<_>), Vec<_>) = rounds.unzip();

    let start = &Barrier::new(2);
    thread::scope(|scope| {
        for (side, period) in [(left, 1), (right, 2)] {
            scope.spawn(move || {
                for (round, done) in side.into_iter().enumerate() {
                    start.wait();
                    if round % period == 0 { done.send(1) } else { drop(done) }
                }
            });
        }
    });
    for (answer, expected) in
        answers.iter().zip([Ok(2), Err(Unknown::ShuttingDown.into())].iter().cycle())
    {
        assert_eq!(Vec::from_iter(answer.try_iter()), std::slice::from_ref(expected));
    }
}

#[test]
fn a_task_that_is_dropped_answers_its_client_once() {
    let (done, reply) = pair();
    let answer = answers(async { Ok(reply.await) });
    assert!(answer.is_empty());

    drop(done);
    assert_eq!(Vec::from_iter(answer), [Err(Unknown::ShuttingDown.into())]);
}

#[test]
fn a_task_that_panics_answers_its_client_once() {
    let (done, reply) = pair::<Option<usize>>();
    let answer = answers(async { Ok(reply.await.unwrap()) });

    assert!(thread::spawn(|| done.send(None)).join().is_err());
    assert_eq!(Vec::from_iter(answer), [Err(Unknown::LeaderLost.into())]);
}
