//! Whatever Kubernetes allows in a name or label reaches clients, and matches the rules that name it.

use proptest::{collection::btree_map, prelude::*};
use proto::registry::v1 as pb;
use serde_json::json;

use super::fixture::{TestMesh, build_endpoint};
use crate::{
    model::{
        Endpoint, KUBERNETES_ZONE_LABEL, Labels, NODE_LABEL, Namespace, Port, Protocol, RegionId, ServiceAccount,
        ServiceName, WorkloadId, Zone, fit_labels,
    },
    route::ClientAttributes,
    rules::MatchScope,
    spiffe::{MeshSni, TrustDomain},
};

/// Namespaces, Services, their ports and the host names of pods.
const DNS_LABEL: &str = "[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?";
/// Nodes, pods and service accounts. A part may be longer than DNS allows.
const SUBDOMAIN: &str = "[a-z0-9]([-a-z0-9]{0,123}[a-z0-9])?([.][a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?){0,2}";
/// Also zones, regions, and the part of a label's key after the `/`.
const LABEL_VALUE: &str = "[A-Za-z0-9]([-_.A-Za-z0-9]{0,61}[A-Za-z0-9])?";

fn generate_label_key() -> impl Strategy<Value = String> {
    prop_oneof![
        LABEL_VALUE,
        (SUBDOMAIN, LABEL_VALUE).prop_map(|(prefix, name)| format!("{prefix}/{name}"))
    ]
}

/// Two zones, which often differ only in case, in a separator, or at the end of a long name.
fn generate_zones() -> impl Strategy<Value = (String, String)> {
    let similar = "(z{60})?[bB][-_.][1cC]";
    prop_oneof![(LABEL_VALUE, LABEL_VALUE), (similar, similar)]
        .prop_filter("the same zone", |(one, other)| one != other)
}

proptest! {
    #[test]
    fn zones_stay_distinct_and_earlier_releases_can_decode_them((one, other) in generate_zones()) {
        let zone = Zone::parse(&one).unwrap();
        prop_assert_ne!(&zone, &Zone::parse(&other).unwrap());
        prop_assert_eq!(&zone, &Zone::parse(zone.as_str()).unwrap());
        // Earlier releases have one grammar for zones and regions, and the zones that they accept keep their names.
        prop_assert!(RegionId::parse(zone.as_str()).is_ok());
        prop_assert_eq!(RegionId::parse(&one).is_ok(), zone.as_str() == one);
    }

    #[test]
    fn rules_select_a_zone_by_either_of_its_names((one, other) in generate_zones()) {
        let mut mesh = TestMesh::new("eu-b eu-c");
        mesh.endpoints[0].locality.zone = one.parse().unwrap();
        mesh.endpoints[1].locality.zone = other.parse().unwrap();
        for name in [Zone::normalize(&one), one] {
            let pattern = format!("eu/{name}/*");
            for setting in [
                json!({"distribute": [{"from": "*", "to": {pattern: 100}}]}),
                json!({"failoverPriority": [format!("{KUBERNETES_ZONE_LABEL}={name}")]}),
            ] {
                prop_assert_eq!(mesh.clone().locality_lb(&setting).shares(), "eu-b 100");
            }
            let labels = Labels::from_iter([(KUBERNETES_ZONE_LABEL, name)]);
            let scope = MatchScope { labels, ..MatchScope::default() };
            for (endpoint, is_selected) in mesh.endpoints.iter().zip([true, false]) {
                prop_assert_eq!(endpoint.is_in_subset(&scope.labels), is_selected);
                let client = ClientAttributes::in_namespace(None).placed_in(&endpoint.locality, &endpoint.cluster);
                prop_assert_eq!(client.matches_scope(&scope, 80), is_selected);
            }
        }
    }

    #[test]
    fn any_pod_is_an_endpoint_that_clients_can_decode_and_name(
        (namespace, service, port, hostname) in (DNS_LABEL, DNS_LABEL, DNS_LABEL, DNS_LABEL),
        (node, pod, account) in (SUBDOMAIN, SUBDOMAIN, SUBDOMAIN),
        (region, zone) in (LABEL_VALUE, LABEL_VALUE),
        labels in btree_map(generate_label_key(), prop_oneof![Just(String::new()), LABEL_VALUE], 0..4),
    ) {
        let (namespace, account) = (Namespace::parse(&namespace).unwrap(), ServiceAccount::parse(&account).unwrap());
        let place = [(NODE_LABEL, &*node), ("topology.kubernetes.io/region", &*region), (KUBERNETES_ZONE_LABEL, &*zone)];
        let labels = labels.iter().map(|(key, value)| (key.as_str(), value.as_str())).chain(place);
        let mut endpoint = Endpoint {
            id: "ep-0123456789abcdef".parse().unwrap(),
            service: ServiceName::new(&service, namespace.clone()).unwrap(),
            identity: TrustDomain::parse("eu").unwrap().workload_id(&namespace, &account),
            labels: fit_labels(labels, |_| false).into_iter().collect(),
            hostname,
            ..build_endpoint("eu-a")
        };
        endpoint.locality.zone = zone.parse().unwrap();
        prop_assert_eq!(&Endpoint::try_from(pb::Endpoint::from(&endpoint)).unwrap(), &endpoint);
        prop_assert!(endpoint.is_in_subset(&Labels::from_iter(place)));
        prop_assert!(WorkloadId::parse(WorkloadId::for_pod(&endpoint.cluster, &namespace, &pod).as_str()).is_ok());
        prop_assert!(Port::try_from(pb::Port::from(Port::for_selected(&port, u16::MAX, Protocol::Http))).is_ok());
        prop_assert!(MeshSni::new(endpoint.service, u16::MAX, Some(endpoint.id)).unwrap().server_name().is_ok());
    }
}
