//! Tests of who receives endpoints without a proxy.

use super::{SubscriberCache, WatchFixture, WatchScope, WatchSubscriber};
use crate::store::catalog::testing::direct_endpoint_command;

#[tokio::test(start_paused = true)]
async fn older_proxy_sees_neither_direct_endpoints_nor_a_service_that_has_no_others() {
    let mut fixture = WatchFixture::new();
    let subscribe = || WatchSubscriber::new(&fixture.hub, WatchScope::Everything, None);
    let mut subscribers = [subscribe(), subscribe()].map(|it| (it, SubscriberCache::default()));
    subscribers[1].0.withhold_direct_endpoints();
    let mut receive = async || {
        let mut seen = Vec::new();
        for (subscriber, cache) in &mut subscribers {
            cache.apply(subscriber.next().await.unwrap());
            let keys = cache.keys().into_iter().filter(|key| key.contains("pay.shop"));
            seen.push(keys.collect::<Vec<_>>().join(" "));
        }
        seen
    };
    let (direct, proxied) = ("endpoint/pay.shop/direct-1", "endpoint/pay.shop/ep-pay-1-pay-shop");
    let direct_only = [format!("{direct} service/pay.shop"), String::new()];

    fixture.apply_command(direct_endpoint_command());
    assert_eq!(receive().await, direct_only);
    let epoch = fixture.attach("pay-1", &["pay.shop"]);
    let proxied = format!("{proxied} service/pay.shop");
    assert_eq!(receive().await, [format!("{direct} {proxied}"), proxied]);
    fixture.detach("pay-1", epoch);
    assert_eq!(receive().await, direct_only);
}
