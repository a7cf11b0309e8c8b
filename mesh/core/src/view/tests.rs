use super::*;
use crate::model::{
    ConfigObject, EndpointState, ExportAudience, Incarnation, Labels, Locality, Port, Protocol, Revision, Zone,
    compute_virtual_ips,
};

fn build_service(name: &str) -> Service {
    let name = ServiceName::parse(name).expect("valid");
    Service {
        virtual_ips: compute_virtual_ips(&name, 0).to_vec(),
        name,
        ports: vec![Port {
            name: String::new(),
            number: 80,
            protocol: Protocol::Http,
        }],
        origins: Vec::new(),
        created_at: Timestamp(1),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: ExportAudience::Nobody,
        headless: false,
    }
}

fn build_update(revision: u64, full: bool, upserts: Vec<CatalogResource>, removed: Vec<ResourceKey>) -> CatalogUpdate {
    let cursor = Cursor {
        incarnation: Incarnation(7),
        revision: Revision(revision),
    };
    CatalogUpdate {
        region: RegionId::parse("eu").expect("valid"),
        held: cursor,
        full,
        upserts,
        removed,
        committed_at: None,
    }
}

#[test]
fn delta_shares_unchanged_services() {
    let (pay, cart) = (build_service("pay.shop"), build_service("cart.shop"));
    let upserts = vec![
        CatalogResource::Service(pay.clone()),
        CatalogResource::Service(cart.clone()),
    ];
    let first = View::default().with_update(build_update(1, true, upserts, vec![]));
    let second = first.with_update(build_update(
        2,
        false,
        vec![],
        vec![ResourceKey::Service(pay.name.clone())],
    ));
    assert!(second.service(&pay.name).is_none());
    assert!(
        second.service_by_virtual_ip(pay.virtual_ips[0]).is_none(),
        "its address is free again"
    );
    let entry = |view: &View| Arc::clone(&view.services[&cart.name]);
    assert!(Arc::ptr_eq(&entry(&first), &entry(&second)));
    assert!(first.service(&pay.name).is_some(), "the older view is untouched");
}

#[test]
fn endpoint_changes_name_only_the_affected_services() {
    let (pay, cart) = (build_service("pay.shop"), build_service("cart.shop"));
    let add = |view: &View, service: &Service| {
        view.with_update(build_update(
            1,
            false,
            vec![CatalogResource::Service(service.clone())],
            vec![],
        ))
    };
    let first = add(&View::default(), &pay);
    let second = add(&first, &cart);
    assert_eq!(
        second.services_with_changed_endpoints(&first),
        Some(BTreeSet::from([&cart.name]))
    );
    let [unloaded, loaded] = [BTreeSet::new(), BTreeSet::from([pay.name.clone()])]
        .map(|names| second.clone().with_coverage(EndpointCoverage::Of(Arc::new(names))));
    assert_eq!(
        loaded.services_with_changed_endpoints(&unloaded),
        Some(BTreeSet::from([&pay.name]))
    );
    assert_eq!(loaded.services_with_changed_endpoints(&second), None);
}

#[test]
fn full_update_replaces_the_view() {
    let first = View::default().with_update(build_update(
        1,
        true,
        vec![CatalogResource::Service(build_service("pay.shop"))],
        vec![],
    ));
    let second = first.with_update(build_update(
        9,
        true,
        vec![CatalogResource::Service(build_service("cart.shop"))],
        vec![],
    ));
    assert_eq!(second.services().count(), 1);
    assert_eq!(second.cursor().revision, Revision(9));
}

fn build_endpoint(service: &str, id: &str) -> CatalogResource {
    CatalogResource::from(Endpoint {
        id: EndpointId::parse(id).expect("valid"),
        service: ServiceName::parse(service).expect("valid"),
        locality: Locality {
            region: RegionId::parse("eu").expect("valid"),
            zone: Zone::parse("a").expect("valid"),
        },
        cluster: ClusterId::parse("eu-1").expect("valid"),
        address: IpAddr::from([10, 0, 0, 1]),
        inbound_port: 15006,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: Labels::default(),
        identity: "spiffe://eu/ns/shop/sa/pay".parse().expect("valid"),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: crate::model::EndpointTransport::MutualTls,
    })
}

fn build_coverage(names: &[&str]) -> EndpointCoverage {
    let names = names.iter().map(|name| ServiceName::parse(name).expect("valid"));
    EndpointCoverage::Of(Arc::new(names.collect()))
}

#[test]
fn narrower_coverage_drops_endpoints_and_keeps_names() {
    let upserts = vec![
        CatalogResource::Service(build_service("pay.shop")),
        CatalogResource::Service(build_service("cart.shop")),
        build_endpoint("pay.shop", "ep-1"),
        build_endpoint("cart.shop", "ep-2"),
        build_endpoint("undefined.shop", "ep-3"),
    ];
    let count = |view: &View| -> usize { view.services().map(|(_, entry)| entry.endpoints.len()).sum() };
    let all = View::default().with_update(build_update(3, true, upserts, vec![]));
    let pay = ServiceName::parse("pay.shop").expect("valid");
    assert!(all.holds_endpoints_of(&pay) && count(&all) == 3);
    let some = all.clone().with_coverage(build_coverage(&["pay.shop", "cart.shop"]));
    assert_eq!((count(&some), some.services().count()), (2, 2));
    let none = some.with_coverage(build_coverage(&["cart.shop", "later.shop"]));
    assert!(!none.holds_endpoints_of(&pay));
    assert_eq!((count(&none), none.services().count()), (1, 2));
    assert_eq!(count(&none.with_coverage(EndpointCoverage::All)), 1);
    assert_eq!(count(&all), 3, "the older view is untouched");
}

#[test]
fn delta_shares_unchanged_endpoints() {
    let upserts: Vec<_> = (0..500)
        .map(|n| build_endpoint("pay.shop", &format!("ep-{n}")))
        .chain([
            CatalogResource::Service(build_service("pay.shop")),
            CatalogResource::Service(build_service("cart.shop")),
        ])
        .collect();
    let first = View::default().with_update(build_update(1, true, upserts, vec![]));
    let second = first.with_update(build_update(2, false, vec![build_endpoint("pay.shop", "ep-7")], vec![]));
    let (pay, cart) = (build_service("pay.shop").name, build_service("cart.shop").name);
    let shared = |name: &ServiceName| Arc::ptr_eq(&first.services[name], &second.services[name]);
    assert!(shared(&cart) && !shared(&pay) && first.has_same_routing_context(&second));
    let of = |view: &View, id: &str| Arc::clone(&view.services[&pay].endpoints[&EndpointId::parse(id).expect("valid")]);
    assert!(Arc::ptr_eq(&of(&first, "ep-8"), &of(&second, "ep-8")));
}

#[test]
fn an_address_that_moves_in_one_update_belongs_to_its_new_owner() {
    let (pay, mut cart) = (build_service("pay.shop"), build_service("cart.shop"));
    let first = View::default().with_update(build_update(
        1,
        true,
        vec![CatalogResource::Service(pay.clone())],
        vec![],
    ));
    cart.virtual_ips.clone_from(&pay.virtual_ips);
    let mut moved = pay.clone();
    moved.virtual_ips = compute_virtual_ips(&pay.name, 1).to_vec();
    let upserts = vec![CatalogResource::Service(cart.clone()), CatalogResource::Service(moved)];
    let second = first.with_update(build_update(2, false, upserts, vec![]));
    assert_eq!(second.service_by_virtual_ip(pay.virtual_ips[0]), Some(&cart.name));
}

#[test]
fn view_can_be_rebuilt_from_its_resources() {
    let upserts = vec![
        CatalogResource::Service(build_service("pay.shop")),
        CatalogResource::Service(build_service("cart.shop")),
    ];
    let view = View::default().with_update(build_update(3, true, upserts, vec![]));
    let again = View::default().with_update(build_update(3, true, view.resources().collect(), vec![]));
    assert_eq!(view, again);
}

#[test]
fn endpoints_shared_with_catalog_are_not_copied() {
    let CatalogResource::Endpoint(cursor) = build_endpoint("pay.shop", "ep-1") else {
        unreachable!("it is one");
    };
    let upserts = vec![
        CatalogResource::Service(build_service("pay.shop")),
        CatalogResource::Endpoint(Arc::clone(&cursor)),
    ];
    let view = View::default().with_update(build_update(1, true, upserts, vec![]));
    assert!(Arc::ptr_eq(
        &view.services[&cursor.service].endpoints[&cursor.id],
        &cursor
    ));
    let shown = view.resources().find_map(|resource| match resource {
        CatalogResource::Endpoint(endpoint) => Some(endpoint),
        _ => None,
    });
    assert!(Arc::ptr_eq(&shown.expect("it is shown"), &cursor));
}

#[test]
fn cluster_ip_maps_to_the_service_selector_that_holds_it() {
    let address = IpAddr::from([10, 96, 0, 7]);
    let selector = |name: &str| {
        let body = format!(
            r#"{{"apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector", "metadata": {{"name": "{name}", "namespace": "shop"}},
            "spec": {{"selector": {{"app": "a"}}, "accounts": [], "ports": [{{"port": 80}}], "cluster": "eu", "clusterIPs": ["{address}"]}}}}"#
        );
        let region = RegionId::parse("eu").expect("valid");
        ConfigObject {
            id: ObjectId::new("ServiceSelector", "shop".parse().expect("valid"), name, region).expect("valid"),
            body: body.into(),
            created_at: Timestamp(1),
            generation: 1,
        }
    };
    let owner = |view: &View| {
        view.selector_by_cluster_ip(address)
            .map(|selector| selector.service.to_string())
    };
    let (pay, cart) = (selector("pay"), selector("cart"));
    let first = View::default().with_update(build_update(
        1,
        true,
        vec![CatalogResource::Object(pay.clone())],
        vec![],
    ));
    assert_eq!(owner(&first).as_deref(), Some("pay.shop"));
    let second = first.with_update(build_update(
        2,
        false,
        vec![CatalogResource::Object(cart.clone())],
        vec![],
    ));
    let third = second.with_update(build_update(3, false, vec![], vec![ResourceKey::Object(pay.id)]));
    assert_eq!(
        owner(&third).as_deref(),
        Some("cart.shop"),
        "the address was reassigned"
    );
    let last = third.with_update(build_update(4, false, vec![], vec![ResourceKey::Object(cart.id)]));
    assert_eq!(owner(&last), None);
}

fn build_selector(id: &ObjectId, address: u8, port: &serde_json::Value) -> CatalogResource {
    let body = serde_json::json!({
        "apiVersion": "isthmus.dev/v1", "kind": "ServiceSelector",
        "metadata": {"name": id.name(), "namespace": id.namespace().as_str()},
        "spec": {"selector": {"app": "pay"}, "accounts": ["pay"], "ports": [port],
            "cluster": "eu-1", "clusterIPs": [format!("10.96.0.{address}")]},
    });
    CatalogResource::Object(ConfigObject {
        id: id.clone(),
        body: body.to_string().into(),
        created_at: Timestamp(address.into()),
        generation: address.into(),
    })
}

fn build_selector_id(namespace: &str, name: &str) -> ObjectId {
    ObjectId::new(
        "ServiceSelector",
        namespace.parse().unwrap(),
        name,
        "eu".parse().unwrap(),
    )
    .unwrap()
}

#[test]
fn selector_is_packed_only_while_it_is_unused() {
    let (own, port) = ("front".parse().unwrap(), serde_json::json!({"port": 80}));
    let selectors = [("front", 1), ("shop", 2)]
        .map(|(namespace, address)| build_selector(&build_selector_id(namespace, "pay"), address, &port));
    let rule = ConfigObject {
        id: ObjectId::new("DestinationRule", "shop".parse().unwrap(), "pay", "eu".parse().unwrap()).unwrap(),
        body: r#"{"apiVersion": "networking.istio.io/v1", "kind": "DestinationRule",
            "metadata": {"name": "pay", "namespace": "shop"}, "spec": {"host": "pay"}}"#
            .into(),
        created_at: Timestamp(1),
        generation: 1,
    };
    let mut view = View::default();
    for (update, unpacked) in [
        (build_update(1, true, selectors.into(), Vec::new()), 1),
        (
            build_update(2, false, vec![CatalogResource::Object(rule.clone())], Vec::new()),
            2,
        ),
        (
            build_update(3, false, Vec::new(), vec![ResourceKey::Object(rule.id)]),
            1,
        ),
    ] {
        view = view.with_update(update);
        view.pack_unused_services(&own);
        assert_eq!(view.local_objects_of("ServiceSelector").count(), unpacked);
        assert_eq!(view.cluster_ips().count(), 2);
    }
}

/// Covers shared addresses, unreadable versions, removals and snapshots.
#[test]
fn packed_selectors_give_the_same_results_through_random_changes() {
    let names = [
        ("shop", "pay"),
        ("shop", "pay-2"),
        ("shop", "pay.eu-1"),
        ("bank", "pay"),
    ];
    let ids = names.map(|(namespace, name)| build_selector_id(namespace, name));
    let ports =
        serde_json::json!([{"port": 80}, {"name": "", "port": 81}, {"name": "a\"b", "port": 80}, {"port": "x"}]);
    let (own, service): (Namespace, ServiceName) = ("front".parse().unwrap(), "pay.shop".parse().unwrap());
    let describe = |view: &View| {
        let mut lines = Vec::from_iter(view.resources().map(|it| format!("{it:?}")));
        lines.extend(view.selectors_of(&service).map(|it| format!("{it:?}")));
        lines.extend(view.cluster_ips().map(|it| it.to_string()));
        lines.extend(ids.iter().map(|id| format!("{:?}", view.object(id))));
        lines.sort();
        lines.extend((1..6_u8).map(|at| format!("{:?}", view.selector_by_cluster_ip([10, 96, 0, at].into()))));
        lines
    };
    let (mut whole, mut packed) = (View::default(), View::default());
    let mut random = fastrand::Rng::with_seed(1);
    for revision in 1..500 {
        let [changed, removed] = [(); 2].map(|()| &ids[random.usize(..ids.len())]);
        let selector = build_selector(changed, random.u8(1..6), &ports[random.usize(..4)]);
        let removed = Vec::from_iter((random.u8(..4) == 0).then(|| ResourceKey::Object(removed.clone())));
        let update = build_update(revision, random.u8(..10) == 0, vec![selector], removed);
        whole = whole.with_update(update.clone());
        let before = packed;
        packed = before.with_update(update);
        packed.pack_unused_services(&own);
        assert_eq!(describe(&packed), describe(&whole), "revision {revision}");
        assert!(!packed.has_same_mesh_objects(&before) || describe(&packed) == describe(&before));
    }
}
