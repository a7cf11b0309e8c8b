//! Which resources each scope sees.

use super::*;

#[test]
fn each_scope_sees_only_its_resources() {
    let fixture = build_populated_fixture();
    let version = fixture.hub.latest_version();
    let keys = |scope: WatchScope| visible_resources(&scope, &version).into_keys().collect::<Vec<_>>();
    assert_eq!(
        keys(WatchScope::ExportedTo(parse_id("us"))),
        [
            "bundle/eu.test",
            "endpoint/pay.shop/ep-w1-pay-shop",
            "endpoint/pay.shop/ep-w2-pay-shop",
            "gateway/gw-1",
            "override/d1",
            "region/eu",
            "service/pay.shop",
            "tenant/acme",
        ]
    );
    assert_eq!(
        keys(WatchScope::ExportedTo(parse_id("ap"))),
        [
            "bundle/eu.test",
            "gateway/gw-1",
            "override/d1",
            "region/eu",
            "tenant/acme"
        ]
    );
    let common = [
        "bundle/ap.test",
        "bundle/eu.test",
        "bundle/us.test",
        "gateway/gw-1",
        "override/d1",
        "region/ap",
        "region/eu",
        "region/us",
        "tenant/acme",
        "tenant/other",
    ];
    let mut everything: BTreeSet<String> = common.iter().map(ToString::to_string).collect();
    assert_eq!(keys(WatchScope::Services(BTreeSet::new())), common);
    let mut names: BTreeSet<String> = common.iter().map(ToString::to_string).collect();
    names.extend(["service/pay.shop", "service/secret.shop", "service/far.shop"].map(str::to_owned));
    assert_eq!(
        keys(WatchScope::Names(BTreeSet::new())),
        names.iter().cloned().collect::<Vec<_>>()
    );
    names.insert("endpoint/far.shop/ep-far".to_owned());
    assert_eq!(
        keys(WatchScope::Names([parse_id("far.shop"), parse_id("later.shop")].into())),
        names.into_iter().collect::<Vec<_>>()
    );
    everything.extend(
        [
            "service/pay.shop",
            "service/secret.shop",
            "service/far.shop",
            "endpoint/pay.shop/ep-w1-pay-shop",
            "endpoint/pay.shop/ep-w2-pay-shop",
            "endpoint/secret.shop/ep-w1-secret-shop",
            "endpoint/far.shop/ep-far",
        ]
        .map(str::to_owned),
    );
    assert_eq!(keys(WatchScope::Everything), everything.into_iter().collect::<Vec<_>>());
    assert_eq!(
        keys(WatchScope::ExportedByCluster(parse_id("eu-1"))),
        [
            "bundle/ap.test",
            "bundle/eu.test",
            "bundle/us.test",
            "endpoint/pay.shop/ep-w1-pay-shop",
            "gateway/gw-1",
            "region/ap",
            "region/eu",
            "region/us",
            "service/pay.shop",
        ]
    );
}

#[test]
fn peer_never_sees_unexported_names() {
    let mut fixture = build_populated_fixture();
    let start = fixture.hub.latest_version().cursor();
    // Try each possible leak: a change, a removal, and an export to another peer and its withdrawal.
    let epoch = fixture.attach("w3", &["hidden.shop"]);
    fixture.detach("w3", epoch);
    fixture.apply_command(export_command("secret.shop", build_export_audience(&["us"])));
    fixture.apply_command(CatalogCommand::RemoveExport(parse_id("secret.shop")));
    fixture.apply_command(import_command(
        "us",
        ImportSet {
            services: vec![build_service("theirs.shop", "us")],
            ..build_import_set(1, true)
        },
    ));
    fixture.apply_command(CatalogCommand::RemovePeer(parse_id("us")));
    let update = WatchScope::ExportedTo(parse_id("ap"))
        .delta(&fixture.hub.latest_version(), start)
        .unwrap();
    let told = format!("{update:?}");
    for name in ["hidden", "secret", "theirs", "far", "other", "us.test"] {
        assert!(!told.contains(name), "{name} in {told}");
    }
}

#[test]
fn unexport_sends_removals_only_to_peers_that_saw_the_service() {
    let mut fixture = build_populated_fixture();
    let start = fixture.hub.latest_version().cursor();
    fixture.apply_command(CatalogCommand::RemoveExport(parse_id("pay.shop")));
    let removed = |peer: &str| {
        let update = WatchScope::ExportedTo(parse_id(peer))
            .delta(&fixture.hub.latest_version(), start)
            .unwrap();
        assert!(update.upserts.is_empty());
        update.removed.iter().map(ResourceKey::to_string).collect::<Vec<_>>()
    };
    assert_eq!(
        removed("us"),
        [
            "service/pay.shop",
            "endpoint/pay.shop/ep-w1-pay-shop",
            "endpoint/pay.shop/ep-w2-pay-shop",
        ]
    );
    assert_eq!(removed("ap"), Vec::<String>::new());
}
