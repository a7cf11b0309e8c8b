use std::sync::Arc;

use mesh::model::{EndpointState, ExportAudience, Revision, Timestamp};

use super::{
    EventRecorder, describe,
    log::{EventDetail, EventLog},
};
use crate::store::{
    catalog::{
        CatalogCommand, LeaseHolderId,
        testing::{
            TestCatalog, build_drill, build_export_audience, build_gateway_lease, build_peer_record, build_tenant,
            build_workload_lease, change_object_command, export_command, parse_id,
        },
    },
    watch::{CatalogVersion, ChangeHistory},
};

struct EventsFixture {
    world: TestCatalog,
    log: EventLog,
}

impl EventsFixture {
    fn new() -> Self {
        Self {
            world: TestCatalog::new("eu"),
            log: EventLog::default(),
        }
    }

    fn apply_command(&mut self, command: CatalogCommand) {
        let before = self.world.state.clone();
        let changes = self.world.apply(vec![command]).changes;
        let at = Timestamp(self.world.at);
        let keys = changes.iter().map(|change| (&change.key, at)).collect();
        for event in describe::diff_events(&before, &self.world.state, keys) {
            self.log.put(event);
        }
        self.world.at += 1_000;
    }

    fn attach(&mut self, name: &str) {
        self.apply_command(CatalogCommand::AttachWorkload(
            build_workload_lease(name, &["pay.shop"]).into(),
        ));
    }

    fn event_lines(&self, service: &str) -> Vec<String> {
        let service = (!service.is_empty()).then(|| parse_id(service));
        let events = self.log.list(Timestamp(0), service.as_ref());
        let line = |event: proto::admin::v1::Event| {
            let by = if event.by.is_empty() {
                String::new()
            } else {
                format!(" by {}", event.by)
            };
            format!("{} {}: {}{by}", event.kind, event.name, event.text)
        };
        events.into_iter().map(line).collect()
    }
}

#[test]
fn drill_effect_has_events_for_its_steps_but_not_for_renewals() {
    let mut region = EventsFixture::new();
    let id = mesh::model::ObjectId::new("DrillEffect", parse_id("isthmus-system"), "d1", parse_id("eu")).unwrap();
    for (expires_at_ms, percent) in [Some(50), Some(50), Some(100), None].into_iter().enumerate() {
        let body = serde_json::json!({
            "apiVersion": "isthmus.dev/v1", "kind": "DrillEffect", "metadata": {"name": "d1"},
            "spec": {"expiresAtMs": expires_at_ms, "evacuate": {"region": "eu", "zone": "a", "percent": percent}},
        });
        region.apply_command(CatalogCommand::ChangeObject(Box::new(
            crate::store::catalog::ObjectChange {
                id: id.clone(),
                body: percent.map(|_: u8| body.to_string().into()),
                about: Vec::new(),
                by: String::new(),
                expected: None,
            },
        )));
    }
    assert_eq!(
        region.event_lines(""),
        [
            "drill d1: evacuate 50 % of zone a in eu",
            "drill d1: evacuate 100 % of zone a in eu",
            "drill d1: ended"
        ]
    );
}

#[test]
fn verdict_is_reported_once() {
    use crate::store::catalog::{DrillPhase, testing::build_drill_run};

    let mut world = TestCatalog::new("eu");
    let counts = [DrillPhase::Settling, DrillPhase::Finished, DrillPhase::Finished].map(|phase| {
        let (before, id) = (world.state.clone(), parse_id("d1"));
        let expected = before.drill_run(&id).map(|record| record.revision);
        let run = Box::new(build_drill_run(phase, "region eu"));
        world.apply_command(CatalogCommand::PutDrillRun { id, expected, run });
        // The second count is that of a node that applies the entry again after a restart.
        [0, world.revision].map(|cursor| describe::verdict_events(&before, &world.state, Revision(cursor)).len())
    });
    assert_eq!(counts, [[0, 0], [1, 0], [0, 0]]);
}

#[test]
fn evacuation_is_reported_as_such() {
    let mut region = EventsFixture::new();
    region.apply_command(CatalogCommand::StartDrill(build_drill("evacuation-1", "us", "eu")));
    region.apply_command(CatalogCommand::EndDrill(parse_id("evacuation-1")));
    let lines = [
        "drill evacuation-1: us is evacuated until region eu undoes it: a test",
        "drill evacuation-1: evacuation of us undone",
    ];
    assert_eq!(region.event_lines(""), lines);
}

#[test]
fn operator_actions_are_listed_in_order() {
    let mut region = EventsFixture::new();
    region.apply_command(CatalogCommand::PutPeer(build_peer_record("us")));
    region.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 50.0)));
    region.apply_command(CatalogCommand::PutTenant(build_tenant("acme", &["shop"], "eu", 20.0)));
    region.apply_command(change_object_command("pay", Some("{}")));
    region.apply_command(change_object_command("pay", Some("{\"spec\": 1}")));
    region.apply_command(change_object_command("pay", None));
    region.apply_command(CatalogCommand::StartDrill(build_drill("d1", "eu", "eu")));
    region.apply_command(CatalogCommand::RenewDrill(parse_id("d1")));
    region.apply_command(CatalogCommand::EndDrill(parse_id("d1")));
    region.apply_command(CatalogCommand::AttachGateway(build_gateway_lease("gw-1", "eu").into()));
    assert_eq!(
        region.event_lines(""),
        [
            "trust us.test: trusted, by 0 roots",
            "peer us: joined",
            "tenant acme: added, 50 requests/s",
            "tenant acme: may send 20 requests/s; before: 50 requests/s",
            "object VirtualService shop/pay: created by ada",
            "object VirtualService shop/pay: changed by ada",
            "object VirtualService shop/pay: removed by ada",
            "drill d1: 100 % of eu's requests go elsewhere: a test",
            "drill d1: ended",
            "gateway gw-1: ready in eu",
        ]
    );
}

#[test]
fn endpoint_changes_merge_and_reverted_ones_vanish() {
    let mut region = EventsFixture::new();
    region.attach("pay-1");
    region.attach("pay-2");
    let lines = [
        "service pay.shop: added",
        "endpoints pay.shop: 2 of 2 ready in eu; before: none",
    ];
    assert_eq!(region.event_lines(""), lines);

    region.world.at += 60_000;
    let epoch = region.world.state.workload(&parse_id("pay-1")).unwrap().epoch;
    for state in [EndpointState::Unhealthy, EndpointState::Ready] {
        region.apply_command(CatalogCommand::SetWorkloadState {
            workload: parse_id("pay-1"),
            epoch,
            state,
        });
    }
    assert_eq!(region.event_lines(""), lines);

    let lessee = LeaseHolderId::Workload(parse_id("pay-1"));
    region.apply_command(CatalogCommand::Detach { lessee, epoch });
    assert_eq!(
        region.event_lines("")[2..],
        ["endpoints pay.shop: 1 of 1 ready in eu; before: 2 of 2"]
    );
}

#[test]
fn workload_churn_does_not_evict_operator_events() {
    let mut region = EventsFixture::new();
    region.apply_command(change_object_command("pay", Some("{}")));
    for _ in 0..2_500 {
        region.attach("pay-1");
        region.world.at += 60_000;
        let epoch = region.world.state.workload(&parse_id("pay-1")).unwrap().epoch;
        let lessee = LeaseHolderId::Workload(parse_id("pay-1"));
        region.apply_command(CatalogCommand::Detach { lessee, epoch });
        region.world.at += 60_000;
    }
    let lines = region.event_lines("");
    assert_eq!(
        (lines.len(), lines[0].as_str()),
        (2_001, "object VirtualService shop/pay: created by ada")
    );
}

#[test]
fn service_filter_includes_global_events() {
    let mut region = EventsFixture::new();
    region.attach("pay-1");
    region.apply_command(export_command("pay.shop", build_export_audience(&["us"])));
    region.apply_command(export_command("pay.shop", ExportAudience::Nobody));
    region.apply_command(CatalogCommand::StartDrill(build_drill("d1", "eu", "eu")));
    let lines = region.event_lines("pay.shop");
    assert_eq!(
        lines[2..4],
        ["export pay.shop: exported to us", "export pay.shop: no longer exported"]
    );
    assert_eq!(region.event_lines("cart.shop"), lines[4..]);
}

#[test]
fn replayed_change_is_recorded_once() {
    let (mut world, mut history) = (TestCatalog::new("eu"), ChangeHistory::new(Revision(0), 100));
    let moments = [(1, "a"), (2, "b"), (3, "c")].map(|(revision, name)| {
        let changes = world
            .apply(vec![CatalogCommand::PutTenant(build_tenant(name, &[name], "eu", 1.0))])
            .changes;
        history.push(Revision(revision), Timestamp(9), changes);
        CatalogVersion {
            state: Arc::new(world.state.clone()),
            revision: Revision(revision),
            history: history.clone(),
        }
    });
    let directory = tempfile::tempdir().unwrap();
    let events = EventRecorder::load(directory.path(), 1, Timestamp(1));
    events.record_changes(&moments[0], &moments[1]);
    events.save(directory.path()).unwrap();
    // The node restarts with a clock that is behind the leader's.
    let events = EventRecorder::load(directory.path(), 1, Timestamp(2));
    events.record_changes(&moments[0], &moments[2]);
    let names: Vec<_> = events
        .list(Timestamp(0), None)
        .into_iter()
        .map(|event| event.name)
        .collect();
    assert_eq!(names, ["registry node 1", "b", "c"]);
    assert_eq!(events.coverage_start(), Timestamp(1));
}

#[test]
fn large_log_reloads_and_reports_truncation() {
    let directory = tempfile::tempdir().unwrap();
    let events = EventRecorder::load(directory.path(), 1, Timestamp(0));
    for at in 1..=2_100 {
        let mut event = describe::new_event(
            "service",
            &"pay.shop",
            EventDetail::Text("changed".into()),
            Timestamp(at),
        );
        event.services = vec![parse_id(&format!("{}.shop", "a".repeat(60))); 900];
        events.log.lock().put(event);
    }
    events.save(directory.path()).unwrap();
    assert_eq!(
        EventRecorder::load(directory.path(), 1, Timestamp(3_000)).coverage_start(),
        Timestamp(100)
    );
}
