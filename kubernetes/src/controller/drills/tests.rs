use std::cell::{Cell, RefCell};

use tonic::Status;

use super::{super::testing::MockApiServer, *};

const GROUP: &str = "apis/isthmus.dev/v1";

/// A fake registry with at most one drill, which runs until it has an `outcome`.
#[derive(Default)]
struct FakeDrillRegistry {
    is_outdated: Cell<bool>,
    started: RefCell<Vec<pb::RunDrillRequest>>,
    has_run: Cell<bool>,
    outcome: Cell<Option<&'static str>>,
    renewals: Cell<u32>,
    is_ended: Cell<bool>,
}

impl DrillApi for FakeDrillRegistry {
    async fn start(&self, request: pb::RunDrillRequest) -> RegistryCallResult<pb::DrillRun> {
        if self.is_outdated.get() {
            return Err(Status::unimplemented("").into());
        }
        self.started.borrow_mut().push(request);
        self.has_run.set(true);
        self.fetch("d1".to_owned()).await
    }

    async fn fetch(&self, id: String) -> RegistryCallResult<pb::DrillRun> {
        let verdict = pb::DrillVerdict {
            text: "the evidence".into(),
            ..pb::DrillVerdict::default()
        };
        let run = self.has_run.get().then(|| pb::DrillRun {
            id,
            outcome: self.outcome.get().unwrap_or("RUNNING").into(),
            verdict: self.outcome.get().map(|_| verdict),
            ..pb::DrillRun::default()
        });
        Ok(run.ok_or_else(|| Status::not_found(""))?)
    }

    async fn renew(&self, _: String) -> RegistryCallResult<()> {
        self.renewals.update(|renewals| renewals + 1);
        Ok(())
    }

    async fn end(&self, _: String) -> RegistryCallResult<()> {
        self.is_ended.set(true);
        Ok(())
    }
}

impl FakeDrillRegistry {
    /// Runs a controller over this Drill object while `story` runs.
    async fn run_controller(&self, mut object: Value, story: impl AsyncFnOnce(&MockApiServer)) {
        let server = MockApiServer::start().await;
        server.install_crd("isthmus.dev/v1", "Drill", "drills");
        (object["apiVersion"], object["kind"]) = ("isthmus.dev/v1".into(), "Drill".into());
        object["metadata"] = json!({"name": "friday", "uid": "1"});
        server.put(GROUP, "drills", object);
        let client = server.client();
        tokio::select! {
            () = Box::pin(reconcile_drills(&client, self, Duration::from_millis(20))) => panic!("the controller ended"),
            () = Box::pin(story(&server)) => {}
        }
    }
}

/// Returns the status.
async fn wait_for_phase(server: &MockApiServer, phase: &str) -> Value {
    let object = server.wait_for(GROUP, "drills", "friday", |object| object["status"]["phase"] == phase);
    object.await["status"].take()
}

#[tokio::test]
async fn drill_runs_once_and_gets_the_verdict_of_the_registry() {
    for (outcome, phase) in [
        ("SUCCEEDED", "Ended"),
        ("INTERRUPTED", "Ended"),
        ("FAILED", "Failed"),
        ("INCONCLUSIVE", "Failed"),
    ] {
        let registry = FakeDrillRegistry::default();
        let story = async |server: &MockApiServer| {
            assert_eq!(wait_for_phase(server, "Running").await["id"], "d1");
            registry.outcome.set(Some(outcome));
            let status = wait_for_phase(server, phase).await;
            assert_eq!([&status["outcome"], &status["message"]], [outcome, "the evidence"]);
        };
        registry.run_controller(json!({"spec": {"region": "eu"}}), story).await;
        let [request] = registry.started.take().try_into().unwrap();
        let spec = request.spec.unwrap();
        assert!(request.attached && registry.renewals.get() > 0);
        assert_eq!((spec.for_seconds, &*spec.reason), (60, "object friday"));
    }
}

#[tokio::test]
async fn invalid_drill_is_refused() {
    let registry = FakeDrillRegistry::default();
    let story = async |server: &MockApiServer| {
        let status = wait_for_phase(server, "Refused").await;
        assert!(status.to_string().contains("spec.maxP99"), "{status}");
    };
    let object = json!({"spec": {"region": "eu", "maxP99": "soon"}});
    registry.run_controller(object, story).await;
    assert!(registry.started.take().is_empty());
}

#[tokio::test]
async fn drill_is_refused_until_the_registry_is_upgraded() {
    let registry = FakeDrillRegistry::default();
    registry.is_outdated.set(true);
    let story = async |server: &MockApiServer| {
        assert!(wait_for_phase(server, "Refused").await.to_string().contains("upgraded"));
    };
    registry.run_controller(json!({"spec": {"region": "eu"}}), story).await;
}

#[tokio::test]
async fn drill_ends_when_deleted() {
    let registry = FakeDrillRegistry::default();
    let story = async |server: &MockApiServer| {
        wait_for_phase(server, "Running").await;
        server.delete(GROUP, "drills", "", "friday");
        let ended = async {
            while !registry.is_ended.get() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), ended).await.unwrap();
    };
    let object = json!({"spec": {"cutLink": {"peer": "us"}}});
    registry.run_controller(object, story).await;
}

#[tokio::test]
async fn restarted_controller_resumes_a_run_and_ends_a_drill_of_an_older_controller() {
    for (has_run, outcome) in [(true, "SUCCEEDED"), (false, "INTERRUPTED")] {
        let registry = FakeDrillRegistry {
            has_run: has_run.into(),
            outcome: Some("SUCCEEDED").into(),
            ..FakeDrillRegistry::default()
        };
        let story = async |server: &MockApiServer| {
            assert_eq!(wait_for_phase(server, "Ended").await["outcome"], outcome);
        };
        let object = json!({"spec": {"region": "eu"}, "status": {"phase": "Running", "id": "d1"}});
        registry.run_controller(object, story).await;
        assert!(registry.started.take().is_empty());
        assert_eq!(registry.is_ended.get(), !has_run);
    }
}
