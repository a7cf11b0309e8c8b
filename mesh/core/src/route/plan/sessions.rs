//! Adapts a plan to consistent hashing, for which a session must map to the same endpoint from every zone.
//! Deterministic, no I/O.

use super::{EndpointGroup, FailoverPlan, LocalityTier, RouteQuery, settings::FailoverSettings};
use crate::{model::Endpoint, route::TierKey};

impl FailoverPlan {
    /// Merges each same-zone tier into the same-region tier of its group.
    pub fn merge_zone_into_region(&mut self) {
        for at in (0..self.tiers.len()).rev() {
            let group = self.tiers[at].group;
            let is_rest_of_region = |tier: &LocalityTier| tier.key == TierKey::Region && tier.group == group;
            if self.tiers[at].key == TierKey::Zone
                && let Some(distance) = self.tiers[at + 1..].iter().position(is_rest_of_region)
            {
                let mut zone = self.tiers.remove(at);
                let region = &mut self.tiers[at + distance];
                region.share += zone.share;
                region.planned_share += zone.planned_share;
                region.session_share += zone.session_share;
                region.candidates.append(&mut zone.candidates);
            }
        }
    }

    /// Returns for each tier the endpoints in reserve that still own some of its sessions: those of its region and
    /// group. `query` is the one that the plan was built for.
    #[must_use]
    pub fn absent_session_owners(&self, query: &RouteQuery<'_>) -> Vec<Vec<&Endpoint>> {
        let settings = FailoverSettings::resolve(query);
        let owners = |tier: &LocalityTier| {
            let in_region = self.reserve.iter().filter(|it| it.tier.is_in_region_of(&tier.key));
            in_region
                .map(|candidate| &*candidate.endpoint)
                .filter(|endpoint| EndpointGroup::for_endpoint(endpoint, query, &settings) == tier.group)
                .collect()
        };
        self.tiers.iter().map(owners).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::route::{build_plan, failover::fixture::TestMesh};

    /// Formats each tier as its endpoints, followed by the absent owners of its sessions.
    fn describe_tiers(mesh: &TestMesh) -> Vec<String> {
        mesh.with_query("pay.shop", |query| {
            let mut plan = build_plan(query, mesh);
            plan.merge_zone_into_region();
            let tiers = plan.tiers.iter().zip(plan.absent_session_owners(query));
            let described = tiers.map(|(tier, absent)| {
                let used = tier.candidates.iter().map(|it| it.endpoint.id.to_string());
                let absent = absent.iter().map(|it| format!("({})", it.id));
                used.chain(absent).collect::<Vec<_>>().join(" ")
            });
            described.collect()
        })
    }

    fn prefer_v1(ids: &str) -> TestMesh {
        TestMesh::new(ids).locality_lb(&json!({"failoverPriority": ["version=v1"]}))
    }

    #[test]
    fn failed_endpoint_owns_sessions_only_in_its_own_group() {
        let mesh = prefer_v1("eu-a-v1 eu-b-v1 eu-a-v2 eu-b-v2 us-a-v1 us-b-v1").eject("eu-b-v1 eu-a-v2 us-b-v1");
        assert_eq!(
            describe_tiers(&mesh),
            ["eu-a-v1 (eu-b-v1)", "us-a-v1 (us-b-v1)", "eu-b-v2 (eu-a-v2)"]
        );
    }

    #[test]
    fn zones_are_merged_in_every_group() {
        let mesh = prefer_v1("eu-a-v1 eu-b-v1 eu-a-v2 eu-b-v2 us-a-v1");
        assert_eq!(describe_tiers(&mesh), ["eu-b-v1 eu-a-v1", "us-a-v1", "eu-b-v2 eu-a-v2"]);
    }
}
