//! Tests of the failover of a rollout's requests.

use serde_json::json;

use crate::{
    model::{CatalogResource, EndpointState, ObjectId},
    route::{TierKey, failover::fixture::TestMesh},
};

impl TestMesh {
    /// Adds the state of a region's rollout from v1 to v2.
    pub(crate) fn rollout(mut self, region: &str, phase: &str, weight: u32) -> Self {
        let spec = json!({"service": "pay", "from": "v1", "to": "v2", "generation": 1, "phase": phase,
            "step": weight.min(1), "since": 0, "weight": weight, "obeyed": 0, "reason": ""});
        self = self.object("isthmus.dev", "RolloutState", "shop", &spec);
        if let Some(CatalogResource::Object(object)) = self.resources.last_mut() {
            let id = &object.id;
            object.id = ObjectId::new(id.kind(), id.namespace().clone(), id.name(), region.parse().unwrap()).unwrap();
        }
        self
    }
}

#[track_caller]
fn check(table: Vec<(TestMesh, &str)>) {
    for (row, (mesh, expected)) in table.into_iter().enumerate() {
        assert_eq!(mesh.shares(), expected, "row {row}");
    }
}

#[test]
fn finished_rollout_fails_over_to_what_other_regions_serve() {
    let done = |ids| TestMesh::new(ids).rollout("eu", "done", 100);
    let all = || done("eu-a-v1 eu-a-v2 us-a-v1 ap-a-v1");
    check(vec![
        (all(), "eu-a-v2 100"),
        (done("eu-a-v1 us-a-v1 ap-a-v1"), "us-a-v1 100"),
        (all().eject("eu-a-v2"), "us-a-v1 100"),
        (all().divert(TierKey::Zone, 0.0), "us-a-v1 100"),
        (all().drill("eu", 100), "us-a-v1 100"),
        (done("us-a-v1 ap-a-v2"), "ap-a-v2 100"),
        (
            done("us-a-v1 ap-a-v1").policy("shop", &json!({"deniedRegions": ["us"]})),
            "ap-a-v1 100",
        ),
        (done("us-a-v1 us-a-v2").rollout("us", "rolled-back", 0), "us-a-v1 100"),
        (done("eu-a-v1"), ""),
    ]);
}

#[test]
fn old_version_fails_over_to_a_region_that_has_replaced_it() {
    let back = |ids| TestMesh::new(ids).rollout("eu", "rolled-back", 0);
    check(vec![
        (back("eu-a-v1 eu-a-v2 us-a-v2"), "eu-a-v1 100"),
        (back("eu-a-v2 us-a-v2"), "us-a-v2 100"),
        (back("eu-a-v2 us-a-v2").rollout("us", "done", 100), "us-a-v2 100"),
        (back("eu-a-v2 us-a-v2").rollout("us", "rolled-back", 0), ""),
        (back("us-a-v1 us-a-v2").eject("us-a-v1"), "us-a-v1 100"),
    ]);
}

#[test]
fn canary_keeps_its_share_while_it_is_judged_and_reachable() {
    let at = |phase, ids| TestMesh::new(ids).rollout("eu", phase, 10);
    let all = |phase| at(phase, "eu-a-v2 eu-b-v1 us-a-v1");
    let mut unhealthy = all("paused");
    unhealthy.endpoints[0].state = EndpointState::Unhealthy;
    let mut pinned = all("progressing");
    pinned.pinned = "us".parse().ok();
    let moved = "eu-b-v1 90, us-a-v1 10";
    check(vec![
        (all("progressing").divert(TierKey::Zone, 0.0), "eu-b-v1 90, eu-a-v2 10"),
        (all("breached").divert(TierKey::Zone, 0.0), moved),
        (all("progressing").eject("eu-a-v2"), moved),
        (at("progressing", "eu-b-v1 us-a-v1"), moved),
        (unhealthy, moved),
        (all("progressing").drill("eu", 100), "us-a-v1 90, us-a-v1 10"),
        (pinned, "us-a-v1 90, us-a-v1 10"),
    ]);
}

#[test]
fn subset_that_a_route_names_gets_no_other_version() {
    let spec = json!({"hosts": ["pay"], "http": [{"route": [{"destination": {"host": "pay", "subset": "v2"}}]}]});
    let mesh = TestMesh::new("us-a-v1").rollout("eu", "done", 100);
    let mesh = mesh.object("networking.istio.io", "VirtualService", "shop", &spec);
    assert_eq!(mesh.shares(), "");
}

#[test]
fn explanation_names_the_version_that_stands_in() {
    let explained = TestMesh::new("us-a-v1").rollout("eu", "done", 100).explain("pay.shop");
    let rows = Vec::from_iter(explained.rows.iter().map(|row| (&*row.to, &*row.reason)));
    assert_eq!(rows, [("pay.shop v2", "ready; stands in with version v1")]);
}
