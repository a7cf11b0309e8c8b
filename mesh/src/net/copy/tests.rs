//! Relays over real sockets.

use std::{future::poll_fn, pin::pin, time::Duration};

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use super::*;
use crate::net::{dial::dial_address, listen::listen_tcp};

const LONG_TIMEOUTS: RelayTimeouts = RelayTimeouts {
    idle: Duration::from_secs(60),
    stall: Duration::from_secs(60),
    silence: crate::net::silence::SilenceLimit::DEFAULT,
};

async fn socket_pair() -> (TcpStream, TcpStream) {
    let listener = listen_tcp("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = listener.local_addr().unwrap();
    let dialled = dial_address(address, Duration::from_secs(10));
    let (dialled, accepted) = tokio::join!(dialled, listener.accept());
    (dialled.unwrap(), accepted.unwrap().0)
}

/// A client and a server with a relay's two streams between them.
async fn connect_through_relay() -> (TcpStream, (TcpStream, TcpStream), TcpStream) {
    let (client, first) = socket_pair().await;
    let (second, server) = socket_pair().await;
    (client, (first, second), server)
}

/// Runs a relay to completion and closes its sockets.
async fn run_relay((first, second): (TcpStream, TcpStream), relays: &RelayPool) -> (RelayOutcome, (u64, u64)) {
    let (mut relay, meters) = (TcpRelay::new(first, second, relays), RelayMetrics::noop());
    tokio::select! {
        end = poll_fn(|cx| relay.poll(cx, relays, &meters)) => (end, relay.bytes_transferred()),
        () = relays.run_timer() => panic!("the relay timer never returns"),
    }
}

/// Generates non-repeating test data.
fn generate_test_bytes(length: usize, salt: u32) -> Vec<u8> {
    (0..length as u32)
        .map(|at| (at.wrapping_add(salt).wrapping_mul(2_654_435_761) >> 24) as u8)
        .collect()
}

/// Sends and receives concurrently, and closes the write half after sending everything.
async fn send_and_receive(stream: TcpStream, send: Vec<u8>) -> Vec<u8> {
    let (mut read, mut write) = stream.into_split();
    let mut received = Vec::new();
    let sending = async {
        write.write_all(&send).await.unwrap();
        write.shutdown().await.unwrap();
    };
    let (_, read) = tokio::join!(sending, read.read_to_end(&mut received));
    read.unwrap();
    received
}

async fn run_large_transfer(relays: RelayPool) {
    const BYTES: usize = 16 * 1024 * 1024;
    let (client, between, server) = connect_through_relay().await;
    let ((end, moved), at_client, at_server) = tokio::join!(
        run_relay(between, &relays),
        send_and_receive(client, generate_test_bytes(BYTES, 1)),
        send_and_receive(server, generate_test_bytes(BYTES + 77, 2)),
    );
    assert!(matches!(end, RelayOutcome::Finished), "{end:?}");
    assert_eq!(moved, (BYTES as u64, BYTES as u64 + 77));
    assert!(at_server == generate_test_bytes(BYTES, 1), "bytes to the server differ");
    assert!(
        at_client == generate_test_bytes(BYTES + 77, 2),
        "bytes to the client differ"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfers_arrive_whole_both_ways_by_splice() {
    let relays = RelayPool::new(LONG_TIMEOUTS, 4);
    run_large_transfer(relays.clone()).await;
    #[cfg(target_os = "linux")]
    assert!(
        (1..=4).contains(&relays.spare_pipes()),
        "no pipe came back: nothing was spliced"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_transfers_arrive_whole_both_ways_by_copy() {
    run_large_transfer(RelayPool::new(LONG_TIMEOUTS, 0)).await;
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn relay_returns_its_pipe_between_bursts() {
    let relays = RelayPool::new(LONG_TIMEOUTS, 1);
    let (mut client, between, mut server) = connect_through_relay().await;
    let bursts = async {
        for (salt, length) in (0..).zip([4 << 20, 32 << 10, 1, 100, 4 << 20]) {
            let (sent, mut received) = (generate_test_bytes(length, salt), vec![0; length]);
            tokio::try_join!(client.write_all(&sent), server.read_exact(&mut received)).unwrap();
            assert!(sent == received, "burst {salt} differs");
            assert_eq!(relays.spare_pipes(), 1, "after burst {salt}");
        }
    };
    tokio::select! {
        biased;
        end = run_relay(between, &relays) => panic!("{end:?}"),
        () = bursts => {}
    }
}

#[tokio::test]
async fn a_half_close_leaves_the_other_direction_open() {
    for client_first in [true, false] {
        let (client, between, server) = connect_through_relay().await;
        let (mut early, mut late) = if client_first {
            (client, server)
        } else {
            (server, client)
        };
        let relays = RelayPool::new(LONG_TIMEOUTS, 1);
        let talk = async {
            early.write_all(b"question").await.unwrap();
            early.shutdown().await.unwrap();
            let mut heard = String::new();
            late.read_to_string(&mut heard).await.unwrap();
            assert_eq!(heard, "question");
            late.write_all(b"answer").await.unwrap();
            late.shutdown().await.unwrap();
            heard.clear();
            early.read_to_string(&mut heard).await.unwrap();
            assert_eq!(heard, "answer");
        };
        let ((end, _), ()) = tokio::join!(run_relay(between, &relays), talk);
        assert!(matches!(end, RelayOutcome::Finished), "{end:?}");
    }
}

#[tokio::test]
async fn relay_forwards_a_tcp_reset() {
    let (client, between, mut server) = connect_through_relay().await;
    let relays = RelayPool::new(LONG_TIMEOUTS, 1);
    let talk = async {
        reset_on_close(&client);
        drop(client);
        server.read(&mut [0; 1]).await
    };
    let ((end, _), heard) = tokio::join!(run_relay(between, &relays), talk);
    assert!(matches!(end, RelayOutcome::Broken(_)), "{end:?}");
    assert_eq!(heard.expect_err("a reset").kind(), io::ErrorKind::ConnectionReset);
}

#[tokio::test]
async fn data_before_a_close_reaches_a_client_that_is_still_writing() {
    let (mut client, mut between, mut server) = connect_through_relay().await;
    server.write_all(b"goodbye").await.unwrap();
    drop(server);
    // The closed socket responds to data with a reset, so the relay's first write fails before it has read anything.
    while between.1.write_all(b"x").await.is_ok() {
        tokio::task::yield_now().await;
    }
    client.write_all(b"heartbeat").await.unwrap();
    between.0.readable().await.unwrap();
    let relays = RelayPool::new(LONG_TIMEOUTS, 1);
    let talk = async {
        let mut received = String::new();
        client.read_to_string(&mut received).await.unwrap();
        while client.write_all(b"heartbeat").await.is_ok() {
            tokio::task::yield_now().await;
        }
        received
    };
    let ((end, _), received) = tokio::join!(run_relay(between, &relays), talk);
    assert_eq!(received, "goodbye");
    assert!(matches!(end, RelayOutcome::Broken(_)), "{end:?}");
}

#[tokio::test]
async fn idle_timeout_fires_only_without_traffic() {
    let idle = Duration::from_secs(2);
    let (mut client, between, mut server) = connect_through_relay().await;
    let relays = RelayPool::new(RelayTimeouts { idle, ..LONG_TIMEOUTS }, 1);
    let mut relaying = pin!(run_relay(between, &relays));
    let talk = async {
        // The exchange as a whole lasts longer than the idle timeout.
        for _ in 0..25 {
            client.write_all(b"x").await.unwrap();
            server.read_exact(&mut [0; 1]).await.unwrap();
            tokio::time::sleep(idle / 20).await;
        }
    };
    tokio::select! {
        ended = &mut relaying => panic!("cut while talking: {ended:?}"),
        () = talk => {}
    }
    let (end, moved) = relaying.await;
    assert!(matches!(end, RelayOutcome::Idle), "{end:?}");
    assert_eq!(moved, (25, 0));
}

#[tokio::test]
async fn stalled_direction_times_out_despite_reverse_traffic() {
    let (mut client, between, mut server) = connect_through_relay().await;
    let timeouts = RelayTimeouts {
        stall: Duration::from_millis(300),
        ..LONG_TIMEOUTS
    };
    let relays = RelayPool::new(timeouts, 1);
    let (mut client_read, mut client_write) = client.split();
    let flood = async {
        let block = vec![0; 1 << 20];
        while client_write.write_all(&block).await.is_ok() {}
    };
    let chat = async {
        // The server writes but never reads.
        while server.write_all(b"x").await.is_ok() && client_read.read_exact(&mut [0; 1]).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let ((end, _), (), ()) = tokio::join!(run_relay(between, &relays), flood, chat);
    assert!(matches!(end, RelayOutcome::Stalled), "{end:?}");
}

#[tokio::test]
async fn abort_resets_idle_and_future_relays() {
    let relays = RelayPool::new(LONG_TIMEOUTS, 1);
    for cut_first in [false, true] {
        let (mut client, between, mut server) = connect_through_relay().await;
        let cutting = async {
            if cut_first {
                return;
            }
            // Make sure that the relay is running and idle.
            client.write_all(b"x").await.unwrap();
            server.read_exact(&mut [0; 1]).await.unwrap();
            relays.abort_all();
        };
        let ((end, _), ()) = tokio::join!(run_relay(between, &relays), cutting);
        assert!(matches!(end, RelayOutcome::Cut), "{end:?}");
        for peer in [&mut client, &mut server] {
            let error = peer.read(&mut [0; 1]).await.expect_err("a reset");
            assert_eq!(error.kind(), io::ErrorKind::ConnectionReset);
        }
    }
}

#[test]
fn idle_relay_is_small() {
    // Two sockets plus 88 bytes of state.
    let bytes = size_of::<TcpRelay>() - 2 * size_of::<TcpStream>();
    assert!(bytes <= 88, "{bytes}");
}
