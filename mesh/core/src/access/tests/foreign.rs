//! Clients in trust domains outside the mesh.

use serde_json::json;

use super::{build_policy, build_view, build_workload};
use crate::{access::AccessPolicies, rules::access::AccessRequest, spiffe::SpiffeId};

#[test]
fn foreign_client_is_not_granted_access_by_its_path_or_an_alias() {
    let mut workload = build_workload();
    workload.mesh.push("partner".parse().unwrap());
    let id = SpiffeId::parse("spiffe://partner/ns/shop/sa/web").unwrap();
    let call = AccessRequest {
        caller: Some(&id),
        is_foreign: true,
        ..AccessRequest::default()
    };
    for (action, field, value, is_allowed) in [
        ("ALLOW", "principals", "partner/ns/shop/sa/web", true),
        ("ALLOW", "principals", "partner/*", true),
        ("ALLOW", "principals", "*", true),
        ("ALLOW", "trustDomains", "partner", true),
        ("ALLOW", "principals", "cluster.local/ns/shop/sa/web", false),
        ("ALLOW", "principals", "eu/ns/shop/sa/web", false),
        ("ALLOW", "principals", "*/ns/shop/sa/web", false),
        ("ALLOW", "trustDomains", "cluster.local", false),
        ("ALLOW", "trustDomains", "eu", false),
        ("ALLOW", "namespaces", "shop", false),
        ("ALLOW", "serviceAccounts", "shop/web", false),
        ("DENY", "principals", "*/sa/web", false),
        ("DENY", "notPrincipals", "*/sa/web", false),
        ("DENY", "notNamespaces", "shop", false),
        ("DENY", "namespaces", "*", false),
        ("ALLOW", "notNamespaces", "shop", false),
    ] {
        let spec = json!({"action": action, "rules": [{"from": [{"source": {field: [value]}}]}]});
        let policies = AccessPolicies::compile(&build_view(&[build_policy("shop", "pay", spec)]), &workload).unwrap();
        let denial = policies.evaluate(&call).denial_reason();
        assert_eq!(denial.is_none(), is_allowed, "{action} {field} {value}");
    }
}
