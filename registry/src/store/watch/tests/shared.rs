//! Tests that encoded updates are shared only between subscribers with the same visibility.

use std::{
    future::poll_fn,
    sync::atomic::{AtomicUsize, Ordering},
    task::{Context, Wake, Waker},
};

use bytes::Bytes;
use prost::Message as _;
use proto::registry::v1 as pb;

use super::*;
use crate::store::watch::SharedUpdate;

async fn next_encoded_messages(subscriber: &mut WatchSubscriber, interest: u64) -> Vec<Bytes> {
    let given = poll_fn(|cx| subscriber.poll_next(cx)).await.unwrap();
    given.into_messages(interest).collect()
}

fn decode_frame(message: &Bytes) -> pb::Update {
    let (head, body) = message.split_at(5);
    assert_eq!(head[0], 0, "not compressed");
    assert_eq!(u32::from_be_bytes(head[1..].try_into().unwrap()) as usize, body.len());
    pb::Update::decode(body).unwrap()
}

/// Creates an up-to-date subscriber for each scope.
async fn create_synced_subscribers<const N: usize>(
    fixture: &WatchFixture,
    scopes: [WatchScope; N],
) -> [WatchSubscriber; N] {
    let mut subscribers = scopes.map(|scope| WatchSubscriber::new(&fixture.hub, scope, None));
    for subscriber in &mut subscribers {
        assert!(subscriber.next().await.unwrap().full);
    }
    subscribers
}

#[tokio::test(start_paused = true)]
async fn same_visibility_and_changes_share_encoded_bytes() {
    let mut fixture = build_populated_fixture();
    let pay: BTreeSet<_> = [parse_id("pay.shop")].into();
    let both: BTreeSet<_> = [parse_id("pay.shop"), parse_id("far.shop")].into();
    let scopes = [
        WatchScope::Everything,
        WatchScope::Services(pay.clone()),
        WatchScope::Names(pay),
        WatchScope::Names(both),
    ];
    let mut subscribers = create_synced_subscribers(&fixture, scopes).await;
    fixture.attach("w5", &["pay.shop"]);
    let [all, services, names, more] = &mut subscribers;
    let first = next_encoded_messages(all, 0).await;
    assert_eq!(first.len(), 1);
    for other in [services, names] {
        assert_eq!(
            next_encoded_messages(other, 0).await[0].as_ptr(),
            first[0].as_ptr(),
            "not made again"
        );
    }
    // With another interest sequence number, the update differs only in that field.
    let update = decode_frame(&next_encoded_messages(more, 9).await[0]);
    assert_eq!(update.interest, 9);
    let expected = pb::Update {
        interest: 9,
        ..decode_frame(&first[0])
    };
    assert_eq!(update, expected);
    // A subscriber that missed fewer changes gets a different update.
    let held = Cursor::from(update.held.unwrap());
    fixture.attach("w6", &["pay.shop"]);
    let mut late = WatchSubscriber::new(&fixture.hub, WatchScope::Everything, Some(held));
    let late = next_encoded_messages(&mut late, 0).await;
    let mut later = WatchSubscriber::new(
        &fixture.hub,
        WatchScope::Everything,
        Some(fixture.hub.latest_version().cursor()),
    );
    assert_ne!(late, next_encoded_messages(&mut later, 0).await);
}

/// Sharing must never expose more than a subscriber's scope allows.
#[tokio::test(start_paused = true)]
async fn different_visibilities_do_not_share_updates() {
    let mut fixture = build_populated_fixture();
    let scopes = || {
        [
            WatchScope::Everything,
            WatchScope::ExportedTo(parse_id("us")),
            WatchScope::ExportedTo(parse_id("ap")),
            WatchScope::ExportedByCluster(parse_id("eu-1")),
            WatchScope::ExportedByCluster(parse_id("eu-2")),
        ]
    };
    let mut subscribers = create_synced_subscribers(&fixture, scopes()).await;
    let before = fixture.hub.latest_version().cursor();
    fixture.attach("w5", &["pay.shop", "secret.shop", "own.shop"]);
    fixture.apply_command(export_command("secret.shop", build_export_audience(&["ap"])));
    let moment = fixture.hub.latest_version();
    let mut given: Vec<SharedUpdate> = Vec::new();
    for (subscriber, scope) in subscribers.iter_mut().zip(scopes()) {
        let next = poll_fn(|cx| subscriber.poll_next(cx)).await.unwrap();
        assert_eq!(Some(next.update()), scope.delta(&moment, before).as_ref(), "{scope:?}");
        given.push(next);
    }
    let sees_secret = |given: &SharedUpdate| {
        let mut keys = given.update().upserts.iter().map(|resource| resource.key().to_string());
        keys.any(|key| key.contains("secret"))
    };
    // A cluster's gateways see every service that is exported to any peer.
    let seen: Vec<_> = given.iter().map(sees_secret).collect();
    assert_eq!(seen, [true, false, true, true, true]);
    let bytes: BTreeSet<_> = given
        .into_iter()
        .map(|given| given.into_messages(0).next().unwrap())
        .collect();
    assert_eq!(bytes.len(), 5);
}

struct WakeCounter(AtomicUsize);

impl Wake for WakeCounter {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[tokio::test(start_paused = true)]
async fn subscriber_is_woken_once_per_poll_and_on_hub_drop() {
    let mut fixture = build_populated_fixture();
    let [mut subscriber] = create_synced_subscribers(&fixture, [WatchScope::Everything]).await;
    let count = Arc::new(WakeCounter(AtomicUsize::new(0)));
    let waker = Waker::from(Arc::clone(&count));
    let mut cx = Context::from_waker(&waker);
    tokio::time::advance(Duration::from_secs(5)).await;
    assert!(subscriber.poll_next(&mut cx).is_pending());
    fixture.attach("w5", &["pay.shop"]);
    fixture.attach("w6", &["pay.shop"]);
    assert_eq!(
        count.0.load(Ordering::Relaxed),
        1,
        "no second wake-up before the next poll"
    );
    assert!(subscriber.poll_next(&mut cx).is_ready());
    assert!(subscriber.poll_next(&mut cx).is_pending());
    drop(fixture);
    assert_eq!(count.0.load(Ordering::Relaxed), 2);
    assert!(subscriber.next().await.is_none());
}
