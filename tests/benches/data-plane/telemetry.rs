//! What telemetry costs: requests through a pair of proxies with Istio's metrics and 1 % of traces, and with a line in the access log of both for each
//! request, beside one whose Telemetry object switches all that off. All of them count for `isthmus top`, which has no switch.

use std::path::Path;

use serde_json::{Value, json};

use crate::{Bench, report::Report, variants};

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
    let [bare, traced, logged] = variants::compare(bench, dir, ways).await?;
    report.ratio(
        "metrics and 1 % of traces over neither: CPU of a request",
        &traced,
        &bare,
        1.04,
    );
    report.ratio("the same with an access log of every request", &logged, &bare, 1.10);
    Ok(())
}
