//! Tests of drill effects between regions.

use mesh::{
    model::ObjectId,
    rules::drill_effect::{self, KIND, NAMESPACE},
};
use proto::admin::v1 as admin;

use super::*;
use crate::store::catalog::{CatalogState, ObjectChange};

impl FederatedTestRegion {
    /// Writes the effect of a drill that lasts for `length`, or removes it.
    fn set_effect(&self, id: &str, drill: Option<(&admin::DrillSpec, Duration)>) {
        let body = drill.map(|(spec, length)| {
            let object = drill_effect::build_object(id, spec, &self.name, 100, clock::wall().plus(length));
            object.unwrap().to_string().into()
        });
        self.commit_command(CatalogCommand::ChangeObject(Box::new(ObjectChange {
            id: ObjectId::new(KIND, parse_id(NAMESPACE), id, self.name.clone()).unwrap(),
            body,
            about: drill
                .map(|(spec, _)| drill_effect::exported_with(spec))
                .unwrap_or_default(),
            by: String::new(),
            expected: None,
        })));
    }

    async fn wait_until_isolated(&self) {
        let is_down = |state: &CatalogState| !state.region_statuses().any(|status| status.connected);
        self.wait_for_state("disconnected", is_down).await;
    }
}

const LONG: Duration = Duration::from_secs(600);

fn list_effects(state: &CatalogState) -> Vec<String> {
    state.objects().map(|object| object.id.name().to_owned()).collect()
}

async fn start_peers() -> (FederatedTestRegion, FederatedTestRegion) {
    let (eu, us) = tokio::join!(FederatedTestRegion::start("eu"), FederatedTestRegion::start("us"));
    for region in [&eu, &us] {
        region.commit_command(CatalogCommand::RaiseLevel(crate::store::catalog::LEVEL));
    }
    us.join(&eu).await;
    tokio::join!(eu.wait_until_connected(&us), us.wait_until_connected(&eu));
    (eu, us)
}

fn build_evacuation(zone: &str, service: &str) -> admin::DrillSpec {
    let scope = admin::EndpointScope {
        zone: zone.to_owned(),
        service: service.to_owned(),
        ..admin::EndpointScope::default()
    };
    admin::DrillSpec {
        evacuate: Some(admin::Evacuation {
            scope: Some(scope),
            ..admin::Evacuation::default()
        }),
        ..admin::DrillSpec::default()
    }
}

fn build_link_cut(peer: &str) -> admin::DrillSpec {
    admin::DrillSpec {
        cut_link: Some(admin::LinkCut {
            peer: peer.to_owned(),
            data: true,
        }),
        ..admin::DrillSpec::default()
    }
}

#[tokio::test]
async fn peer_receives_effects_except_faults_and_those_of_unexported_services() {
    let (eu, us) = start_peers().await;
    eu.commit_command(crate::store::catalog::testing::grant_services(
        "shop/pay",
        &["secret.shop"],
    ));
    eu.attach_workload("w1", &["pay.shop", "secret.shop"]);
    eu.commit_command(export_to("pay.shop", ExportAudience::Everybody));
    let fault = admin::DrillSpec {
        fault: Some(admin::FaultInjection {
            service: "pay.shop".to_owned(),
            error_percent: 50,
            ..admin::FaultInjection::default()
        }),
        ..admin::DrillSpec::default()
    };
    eu.set_effect("fault", Some((&fault, LONG)));
    eu.set_effect("secret", Some((&build_evacuation("", "secret.shop"), LONG)));
    eu.set_effect("pay", Some((&build_evacuation("", "pay.shop"), LONG)));
    eu.set_effect("zone", Some((&build_evacuation("a", ""), LONG)));
    us.wait_for_state("two effects", |state| list_effects(state) == ["pay", "zone"])
        .await;
    eu.set_effect("zone", None);
    us.wait_for_state("one effect", |state| list_effects(state) == ["pay"])
        .await;
}

#[tokio::test]
async fn link_cut_reaches_the_peer_and_holds_until_it_is_removed() {
    let (eu, us) = start_peers().await;
    // `eu` is the side that dials, so `us` must refuse it.
    us.set_effect("cut", Some((&build_link_cut("eu"), LONG)));
    tokio::join!(eu.wait_until_isolated(), us.wait_until_isolated());
    assert_eq!(list_effects(&eu.hub.state()), ["cut"]);
    for (here, there) in [(&eu, &us), (&us, &eu)] {
        let status = here.federation.status(&there.name);
        assert_eq!(status.last_error, "link cut by drill cut of region us");
    }
    let refused = RawPeerStream::open(&eu, &us, None).await.err().unwrap();
    assert_eq!(refused.message(), "link cut by drill cut of region us");
    us.set_effect("cut", None);
    eu.wait_for_state("no effect", |state| list_effects(state).is_empty())
        .await;
}

#[test]
fn link_cut_applies_only_to_its_own_link_and_expires() {
    let mut world = TestCatalog::new("eu");
    let [eu, us, ap] = ["eu", "us", "ap"].map(parse_region);
    let object = drill_effect::build_object("cut", &build_link_cut("us"), &eu, 0, Timestamp(1_000));
    world.apply_command(CatalogCommand::ChangeObject(Box::new(ObjectChange {
        id: ObjectId::new(KIND, parse_id(NAMESPACE), "cut", eu.clone()).unwrap(),
        body: Some(object.unwrap().to_string().into()),
        about: Vec::new(),
        by: String::new(),
        expected: None,
    })));
    let find = |origin, peer, now| world.state.find_link_cut(origin, peer, Timestamp(now));
    assert_eq!(find(&eu, &us, 999), Some("cut"));
    assert_eq!([find(&eu, &us, 1_000), find(&eu, &ap, 0), find(&ap, &us, 0)], [None; 3]);
}
