//! What telemetry costs: requests through a pair of proxies with Istio's metrics and 1 % of traces, and with a line in the access log of both for each
//! request, beside one whose Telemetry object switches all that off. All of them count for `isthmus top`, which has no switch.

use std::{path::Path, time::Duration};

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::{
    Bench,
    contender::Contender::Isthmus,
    load::{self, Tally},
    ours::{NAMESPACE, Region},
    report::{Report, Rounds},
};

const CONNECTIONS: usize = 32;
/// For an object to reach both proxies.
const TAKEN_OVER: Duration = Duration::from_millis(200);

pub(crate) async fn run(bench: &Bench, dir: &Path, report: &mut Report) -> anyhow::Result<()> {
    let object = |spec: Value| {
        // The backend answers any call of gRPC with success.
        let annotations = json!({"isthmus.dev/collector": format!("http://{}", bench.backend.grpc)});
        let metadata = json!({"name": "default", "namespace": "isthmus-system", "annotations": annotations});
        vec![json!({"apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry", "metadata": metadata, "spec": spec})]
    };
    let ways = [
        json!({"tracing": [{"disableSpanReporting": true}], "metrics": [{"overrides": [{"disabled": true}]}]}),
        json!({"tracing": [{"randomSamplingPercentage": 1}]}),
        json!({"tracing": [{"randomSamplingPercentage": 1}], "accessLogging": [{}]}),
    ]
    .map(object);
    let ours = bench.programs.first().context("our program comes first")?;
    let mut region = Region::form(bench, ours, dir).await?;
    let (_, callee) = region.proxy("callee", Some(&bench.backend)).await?;
    let (outbound, caller) = region.proxy("caller", None).await?;
    let requests = [load::get(&format!("pay.{NAMESPACE}"), "/")];
    let mut rounds = [(); 3].map(|()| Rounds::new());
    for _ in 0..bench.args.rounds {
        for (objects, rounds) in ways.iter().zip(&mut rounds) {
            region.apply(objects).await?;
            tokio::time::sleep(TAKEN_OVER).await;
            let tally = Tally::default();
            let load = load::http(&tally, outbound, &requests, CONNECTIONS);
            let sample = bench.sample(Isthmus, &[callee.pid, caller.pid], &tally, load).await?;
            rounds.entry(Isthmus).or_default().push(sample);
        }
    }
    let [bare, traced, logged] = rounds;
    report.cpu("pair, without metrics and traces: CPU of a request", &bare, &[]);
    report.ratio(
        "metrics and 1 % of traces over neither: CPU of a request",
        &traced,
        &bare,
        1.04,
    );
    report.ratio("the same with an access log of every request", &logged, &bare, 1.10);
    Ok(())
}
