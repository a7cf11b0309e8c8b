//! Tests of what counts as frozen. Unless a test accepts a connection, its server is.

use futures_util::{FutureExt, future::join_all};
use test_support::TEST_TIMEOUT;
use tokio::{net::TcpListener, time::advance};

use super::*;

async fn build_check() -> (Arc<LivenessCheck>, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let check = LivenessCheck::new(listener.local_addr().unwrap(), TaskSupervisor::default());
    (check, listener)
}

/// Also pauses the clock, some time after the last response.
async fn build_calibrated_check() -> (Arc<LivenessCheck>, TcpListener) {
    let (check, listener) = build_check().await;
    check.state.lock().is_calibrated = true;
    check.state.lock().calibrate_at = None;
    tokio::time::pause();
    advance(BUSY_TIME_MIN * 2).await;
    (check, listener)
}

#[tokio::test]
async fn close_and_greeting_are_reactions() {
    let (check, listener) = build_check().await;
    let close = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        assert_eq!(stream.read(&mut [0]).await.unwrap(), 0, "a check sends nothing");
    };
    assert!(tokio::join!(check_port(check.address, TEST_TIMEOUT), close).0.unwrap());

    let greet = async {
        let (mut stream, _) = listener.accept().await.unwrap();
        stream.write_all(b"220 ready\r\n").await.unwrap();
        stream
    };
    assert!(tokio::join!(check_port(check.address, TEST_TIMEOUT), greet).0.unwrap());
}

#[tokio::test]
async fn requests_share_the_check_of_a_frozen_application() {
    let (check, listener) = build_calibrated_check().await;
    assert_eq!(join_all((0..20).map(|_| check.is_frozen())).await, [true; 20]);
    assert!(check.is_frozen().await);

    let listener = listener.into_std().unwrap();
    let checks = std::iter::from_fn(|| listener.accept().ok()).count();
    assert_eq!(checks, 2, "only the later request needs a new check");
}

#[tokio::test]
async fn server_that_is_down_is_not_frozen() {
    let (check, listener) = build_calibrated_check().await;
    drop(listener);
    assert!(!check.is_frozen().await);
}

#[tokio::test]
async fn server_that_responds_during_the_check_is_not_frozen() {
    let (check, _listener) = build_calibrated_check().await;
    let respond = async {
        sleep(REACTION_TIMEOUT / 2).await;
        check.record_response(clock::now());
    };
    assert!(!tokio::join!(check.is_frozen(), respond).0);
}

#[tokio::test]
async fn server_may_be_busy_with_a_slow_request() {
    let (check, _listener) = build_calibrated_check().await;
    let (latency, arrived) = (Duration::from_secs(5), clock::now());
    advance(latency).await;
    check.record_response(arrived);
    advance(latency * 10).await;

    for _ in 0..2 {
        check.record_delivery(clock::now());
        advance(latency - Duration::from_millis(1)).await;
        assert_eq!(check.is_frozen().now_or_never(), Some(false));
    }
    check.record_delivery(clock::now());
    advance(BUSY_TIME_MIN).await;
    assert!(check.is_frozen().await, "later requests give it no more time");
}

#[tokio::test]
async fn server_that_responds_but_ignores_checks_stops_being_frozen_and_is_checked_ever_more_rarely() {
    let (check, listener) = build_calibrated_check().await;
    assert!(check.is_frozen().await);
    for _ in 0..1_000 {
        check.record_response(clock::now());
        sleep(Duration::from_millis(100)).await;
    }
    advance(BUSY_TIME_MIN * 2).await;
    assert_eq!(check.is_frozen().now_or_never(), Some(false));

    let listener = listener.into_std().unwrap();
    let calibrations = std::iter::from_fn(|| listener.accept().ok()).count() - 1;
    assert_eq!(calibrations, 7, "at about 0, 1, 3, 7, 15, 31 and 63 s");
}
