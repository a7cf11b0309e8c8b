use super::{build_crd, convert_sources};
use crate::{DefaultPolicy, testing::deployment};

const DESTINATION: &str = "{destination: {addresses: [pay.example.com], port: 443}}";

pub(super) fn build_terminated(link: &str, kind: &str, spec: &str) -> String {
    [
        build_crd("Mesh", "mesh", "{transparentProxy: {meshDestinationsOnly: true}}"),
        build_crd("TerminatingGateway", "exit", &format!("{{services: [{link}]}}")),
        build_crd(kind, "pay", spec),
    ]
    .concat()
}

#[test]
fn registration_is_called_with_the_tls_of_its_gateway() {
    let links = "{name: pay, caFile: /ca}, {name: '*'}";
    let input = build_terminated(
        links,
        "Registration",
        "{address: pay.example.com, service: {name: pay, port: 443}}",
    );
    let converted = convert_sources("[{name: '*', action: allow}]", &input, DefaultPolicy::Deny);
    converted.assert_no_errors();
    let route = converted
        .route_egress(("shop", "web"), "pay.shop.external", 443)
        .unwrap();
    assert_eq!(route.endpoints, [("pay.example.com".to_owned(), 443)]);
    assert_eq!(route.tls.unwrap().server_name.as_deref(), Some("pay.example.com"));
    assert_eq!(converted.route_egress(("blog", "web"), "pay.shop.external", 443), None);
}

#[test]
fn destination_is_opened_only_to_a_namespace_whose_workloads_are_all_allowed() {
    let convert = |input: &str| convert_sources("[{name: web, action: allow}]", input, DefaultPolicy::Deny);
    let is_open = |input: &str| {
        convert(input)
            .route_egress(("shop", "web"), "pay.example.com", 443)
            .is_some()
    };
    let alone = build_terminated("{name: pay}", "ServiceDefaults", DESTINATION) + &deployment("web", "web", "");
    let shared = deployment("cart", "cart", "") + &alone;
    assert!(is_open(&alone) && !is_open(&shared));
    convert(&shared).assert_finding("cannot be called from shop");
    assert!(
        convert(&shared.replace("Only: true", "Only: false"))
            .migration
            .objects
            .is_empty()
    );
    crate::testing::convert(&alone, None).assert_finding("error: spec.destination: has unknown callers");
    convert_sources("[{name: web, peer: us, action: allow}]", &alone, DefaultPolicy::Deny)
        .assert_finding("by its peers");
    let routed = build_crd("ServiceResolver", "old", "{redirect: {service: pay}}") + &alone;
    convert(&routed).assert_finding("becomes an external host");
}
