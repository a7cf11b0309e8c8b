use std::cell::{Cell, RefCell};

use futures_util::{FutureExt, future::join_all};
use tokio::{
    sync::Semaphore,
    time::{sleep, timeout},
};

use super::*;

const MS: Duration = Duration::from_millis(1);
const CLIENT_TIMEOUT: Duration = Duration::from_secs(5);

fn build_queue() -> Arc<ReuseQueue> {
    let tasks = TaskSupervisor::default();
    let gate = Arc::new(ConcurrencyGate::new(tasks.clone()));
    gate.assume_starved(true);
    ReuseQueue::new(gate, tasks)
}

fn fill_window(queue: &ReuseQueue) -> Vec<ReuseTurn<'_>> {
    (0..WINDOW).map(|_| queue.skip()).collect()
}

/// What the clients of a starved proxy got.
#[derive(Debug, Default)]
struct Outcome {
    served: u32,
    longest_wait: Duration,
    connections_max: u64,
}

/// Sends a request every `gap`, after one that a pause has delayed. The application gets the number of each.
async fn run_load(requests: u32, gap: Duration, patience: Duration, application: impl AsyncFn(u32)) -> Outcome {
    let (queue, outcome, connections) = (build_queue(), RefCell::new(Outcome::default()), Cell::new(0));
    let mut delayed = queue.skip();
    sleep(MS * 1000).await;
    delayed.record_response();
    drop(delayed);
    let send = async |number| {
        let arrived = clock::now();
        let mut turn = queue.wait(false).await;
        connections.set(connections.get() + 1);
        {
            let outcome = &mut *outcome.borrow_mut();
            outcome.longest_wait = outcome.longest_wait.max(arrived.elapsed());
            outcome.connections_max = outcome.connections_max.max(connections.get());
        }
        application(number).await;
        turn.record_response();
        connections.set(connections.get() - 1);
        outcome.borrow_mut().served += 1;
    };
    join_all((0..requests).map(async |number| {
        sleep(gap * number).await;
        // The outcome counts those that were served.
        let _ = timeout(patience, send(number)).await;
    }))
    .await;
    outcome.into_inner()
}

/// Like an application that is short of CPU: more connections gain nothing.
async fn run_load_on_one_worker(requests: u32, gap: Duration, patience: Duration, service_time: Duration) -> Outcome {
    let worker = Semaphore::new(1);
    run_load(requests, gap, patience, async |_| {
        let _worker = worker.acquire().await;
        sleep(service_time).await;
    })
    .await
}

#[tokio::test(start_paused = true)]
async fn backlog_is_served_on_few_connections() {
    let outcome = run_load_on_one_worker(1000, Duration::ZERO, CLIENT_TIMEOUT, MS * 2).await;
    assert_eq!(outcome.served, 1000);
    assert!(outcome.connections_max < 200, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn pause_does_not_make_the_application_seem_slow() {
    // A full window then takes longer than `SLOW_RESPONSE_MIN`.
    let outcome = run_load_on_one_worker(450, Duration::ZERO, CLIENT_TIMEOUT, MS * 10).await;
    assert_eq!(outcome.served, 450);
    assert!(outcome.connections_max < 100, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn lasting_overload_loses_only_the_excess_whatever_the_timeout() {
    for patience in [MS * 1000, MS * 2000, MS * 3000, CLIENT_TIMEOUT, MS * 15_000] {
        let outcome = run_load_on_one_worker(12_000, MS * 5, patience, MS * 10).await;
        assert!(outcome.served >= 6000, "{patience:?}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn backlog_that_clients_outlast_loses_nothing() {
    // The last request finds 13 s of work ahead of it.
    let outcome = run_load_on_one_worker(2600, MS * 5, MS * 15_000, MS * 10).await;
    assert_eq!(outcome.served, 2600, "{outcome:?}");
}

#[tokio::test(start_paused = true)]
async fn pool_grows_for_an_application_that_waits_for_something_else() {
    for latency in [MS * 50, MS * 200, MS * 2000] {
        let outcome = run_load(5000, MS * 2, CLIENT_TIMEOUT, async |_| sleep(latency).await).await;
        assert_eq!(outcome.served, 5000);
        assert!(outcome.longest_wait < MS * 1000, "{latency:?}: {outcome:?}");
    }
}

/// The longest wait after a steady load has risen fivefold in a starved proxy. The application holds each turn.
async fn measure_wait_after_rise(
    was_starved: bool,
    gap: Duration,
    application: impl AsyncFn(ReuseTurn<'_>),
) -> Duration {
    let queue = build_queue();
    queue.gate.assume_starved(was_starved);
    let before = join_all((0..200).map(async |number| {
        sleep(gap * number).await;
        application(queue.skip()).await;
    }));
    let after = join_all((0..2000).map(async |number| {
        sleep(gap * 200 + gap / 5 * number).await;
        queue.gate.assume_starved(true);
        let arrived = clock::now();
        let turn = queue.wait(false).await;
        let waited = arrived.elapsed();
        application(turn).await;
        waited
    }));
    tokio::join!(before, after).1.into_iter().max().unwrap()
}

#[tokio::test(start_paused = true)]
async fn warm_pool_of_a_slow_application_grows_with_its_load() {
    for (head, body, gap) in [(2000, 0, 65), (800, 0, 10), (5, 2000, 65)] {
        for was_starved in [false, true] {
            let application = async |mut turn: ReuseTurn<'_>| {
                sleep(MS * head).await;
                turn.record_response();
                sleep(MS * body).await;
            };
            let waited = measure_wait_after_rise(was_starved, MS * gap, application).await;
            assert!(waited < MS * 1000, "{head} + {body} ms, {was_starved}: {waited:?}");
        }
    }
}

#[test]
fn usual_duration_is_that_of_most_responses() {
    for (most, rare, is_slow) in [(MS, MS * 30_000, false), (MS * 2000, MS, true)] {
        let mut usual = UsualDuration::default();
        for number in 1..=200_u32 {
            usual.record(if number.is_multiple_of(20) { rare } else { most }, false);
        }
        assert_eq!(usual.is_slow_as_usual(MS * 2000), is_slow, "{most:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn patient_request_starts_although_newer_ones_keep_coming() {
    let queue = build_queue();
    let (mut running, began) = (fill_window(&queue), clock::now());
    let overtake = async {
        loop {
            queue.gate.record_gave_up(CLIENT_TIMEOUT);
            let end_one = async {
                sleep(MS * 10).await;
                running.remove(0);
            };
            let (turn, ()) = tokio::join!(queue.wait(false), end_one);
            running.push(turn);
        }
    };
    tokio::select! {
        biased;
        _ = queue.wait(false) => assert_eq!(began.elapsed(), WAIT_MAX),
        () = overtake => {}
    }
}

#[tokio::test(start_paused = true)]
async fn long_polls_do_not_block_other_requests() {
    for every in [1, 2, 10] {
        let latency = |number: u32| if number.is_multiple_of(every) { MS * 3000 } else { MS };
        let outcome = run_load(2000, MS * 2, CLIENT_TIMEOUT, async |number| {
            sleep(latency(number)).await
        })
        .await;
        assert_eq!(outcome.served, 2000);
        assert!(outcome.longest_wait < MS * 1000, "one in {every}: {outcome:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn request_waits_only_without_an_idle_connection_and_behind_others() {
    let queue = build_queue();
    let _running = fill_window(&queue);
    let idle = queue.wait(true).now_or_never();
    assert!(idle.is_some());
    let mut first = Box::pin(queue.wait(false));
    assert!((&mut first).now_or_never().is_none());
    assert!(queue.wait(true).now_or_never().is_none());
}

#[tokio::test(start_paused = true)]
async fn only_a_response_passes_a_turn_beyond_the_window_on() {
    let queue = build_queue();
    let (mut old, _newer) = (fill_window(&queue), fill_window(&queue));
    let (mut left, mut waiting) = (Box::pin(queue.wait(false)), Box::pin(queue.wait(false)));
    assert!((&mut left).now_or_never().is_none());
    assert!((&mut waiting).now_or_never().is_none());
    drop(left);
    drop(old.remove(0));
    assert!((&mut waiting).now_or_never().is_none());
    old.remove(0).record_response();
    assert!(waiting.now_or_never().is_some());
}

#[tokio::test(start_paused = true)]
async fn backlog_starts_in_doubling_batches_when_the_proxy_has_enough_cpu_again() {
    let queue = build_queue();
    let (_running, began) = (fill_window(&queue), clock::now());
    queue.gate.assume_starved(false);
    let _started = join_all((0..WINDOW * 31).map(|_| queue.wait(false))).await;
    assert_eq!(began.elapsed(), CHECK_INTERVAL * 5);
    assert!(!queue.state.lock().is_watched);
}
