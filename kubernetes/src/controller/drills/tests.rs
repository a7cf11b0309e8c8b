use std::cell::Cell;

use mesh::traffic::{Callee, Counts, told};
use tonic::Status;

use super::{super::testing::ApiServer, *};

const GROUP: &str = "apis/isthmus.dev/v1";

/// A region in which 5 % of the requests to `pay.shop` fail while a drill runs. A drill's time is over after ten renewals.
#[derive(Default)]
struct Region {
    promised: f64,
    starts: Cell<u32>,
    renewals_left: Cell<u32>,
}

impl Drilling for Region {
    async fn start(&self, _: pb::StartDrillRequest) -> Result<pb::Drill, Error> {
        self.starts.update(|starts| starts + 1);
        self.renewals_left.set(11);
        self.renew("d1".to_owned()).await
    }

    async fn renew(&self, id: String) -> Result<pb::Drill, Error> {
        let left = self.renewals_left.get().checked_sub(1);
        self.renewals_left.set(left.ok_or_else(|| Status::not_found("over"))?);
        Ok(pb::Drill {
            id,
            ..pb::Drill::default()
        })
    }

    async fn end(&self, _: String) -> Result<(), Error> {
        self.renewals_left.set(0);
        Ok(())
    }

    async fn objectives(&self) -> Result<Vec<pb::Objective>, Error> {
        Ok(vec![pb::Objective {
            name: "shop/pay".into(),
            service: "pay.shop".into(),
            percent: self.promised,
            ..pb::Objective::default()
        }])
    }

    async fn traffic(&self, _: pb::TrafficRequest) -> Result<pb::TrafficReply, Error> {
        let mut counts = Counts::default();
        counts.times.put(0, 1_000);
        if self.renewals_left.get() > 0 {
            counts.failed.insert("503".into(), 50);
        }
        let mut message = told(&Callee::new("pay.shop".parse().unwrap(), "v1", "us"), &counts);
        message.caller = "shop/web".into();
        Ok(pb::TrafficReply {
            traffic: vec![message],
            ..pb::TrafficReply::default()
        })
    }
}

impl Region {
    /// Runs a controller until the object is in this phase.
    async fn ends(&self, mut object: Value, phase: &str) -> Value {
        let server = ApiServer::start().await;
        server.install("isthmus.dev/v1", "Drill", "drills");
        (object["apiVersion"], object["kind"]) = ("isthmus.dev/v1".into(), "Drill".into());
        object["metadata"] = json!({"name": "friday", "uid": "1"});
        server.put(GROUP, "drills", object);
        let client = server.client();
        tokio::select! {
            () = Box::pin(run(&client, self, Duration::from_millis(20))) => panic!("the controller ended"),
            object = server.wait_for(GROUP, "drills", "friday", |object| object["status"]["phase"] == phase) => object,
        }
    }
}

#[tokio::test]
async fn the_next_replica_does_not_end_a_drill_for_what_was_broken_before() {
    for (broken, phase) in [
        (json!([]), "Failed"),
        (json!(["pay.shop"]), "Ended"),
        (Value::Null, "Ended"),
    ] {
        let region = Region {
            promised: 99.0,
            renewals_left: 10.into(),
            ..Region::default()
        };
        let status = json!({"phase": "Running", "id": "d1", "brokenBefore": broken});
        region.ends(json!({"spec": {}, "status": status}), phase).await;
        assert_eq!(region.starts.get(), 0);
    }
}

#[tokio::test]
async fn a_drill_runs_once_and_while_its_guards_hold() {
    for (promised, spec, phase, text) in [
        (90.0, json!({}), "Ended", ""),
        (99.0, json!({}), "Failed", "ServiceLevelObjective shop/pay"),
        (90.0, json!({"minSuccess": 99}), "Failed", "minSuccess 99"),
        (99.0, json!({"noGuards": true}), "Ended", ""),
        (99.0, json!({"maxP99": "soon"}), "Refused", "spec.maxP99"),
    ] {
        let region = Region {
            promised,
            ..Region::default()
        };
        let object = region.ends(json!({"spec": spec}), phase).await;
        assert!(object["status"].to_string().contains(text), "{object}");
        assert_eq!(
            (region.starts.get(), region.renewals_left.get()),
            (u32::from(phase != "Refused"), 0),
            "{spec}"
        );
    }
}
