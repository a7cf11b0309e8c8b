//! Watches what callers meet with during the drill of an object. The judgement is that of `isthmus drill`.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh::{
    rules::read_duration,
    runtime::clock,
    traffic::{
        Counts, Edge,
        guard::{self, BEFORE, BLIND_MAX, Guard, Services},
    },
};
use proto::admin::v1::TrafficRequest;
use serde::Deserialize;
use serde_json::Value;

use super::{Drilling, Error};

pub(super) struct Guards {
    /// None = the object wants none.
    all: Option<Vec<Guard>>,
    before: Vec<Services>,
    /// Services that are not judged.
    excused: BTreeSet<String>,
}

impl Guards {
    pub(super) fn read(spec: &Value) -> Result<Self, String> {
        let mut all = Vec::new();
        if let Some(percent) = spec["minSuccess"].as_f64() {
            all.push(Guard::of_all(format!("minSuccess {percent}"), percent, None));
        }
        if let Some(text) = spec["maxP99"].as_str() {
            let limit = read_duration(text)
                .ok_or_else(|| format!("spec.maxP99: {text:?} is no time; write for example 300ms"))?;
            all.push(Guard::of_all(format!("maxP99 {text}"), 99.0, Some(limit)));
        }
        let has_guards = spec["noGuards"] != true;
        if !has_guards && !all.is_empty() {
            return Err("spec.noGuards: cannot stand beside minSuccess or maxP99; remove one".to_owned());
        }
        Ok(Self {
            all: has_guards.then_some(all),
            before: Vec::new(),
            excused: BTreeSet::new(),
        })
    }

    /// Asks for the objectives, and how services do before the drill. Gives those that miss a guard already.
    pub(super) async fn post(&mut self, registry: &impl Drilling) -> Result<BTreeSet<String>, Error> {
        let Some(all) = &mut self.all else {
            return Ok(BTreeSet::new());
        };
        all.extend(registry.objectives().await?.iter().map(Guard::from));
        for span in BEFORE {
            self.before.push(guard::services(edges(registry, span).await?.iter()));
        }
        let broken = all.iter().flat_map(|guard| guard.broken(&self.before));
        Ok(broken.map(str::to_owned).collect())
    }

    /// For a drill that another replica started, which wrote into `status` what was broken before. One of an older version wrote nothing, and
    /// promised no guards.
    pub(super) async fn take_over(&mut self, registry: &impl Drilling, status: &Value) -> Result<(), Error> {
        match (&mut self.all, BTreeSet::deserialize(&status["brokenBefore"])) {
            (Some(all), Ok(broken)) => {
                all.extend(registry.objectives().await?.iter().map(Guard::from));
                self.excused = broken;
            }
            _ => self.all = None,
        }
        Ok(())
    }

    /// Returns when the drill has to end, with the reason.
    pub(super) async fn watch(&self, registry: &impl Drilling, evacuated: &str, interval: Duration) -> String {
        let Some(all) = self.all.as_ref().filter(|all| !all.is_empty()) else {
            return std::future::pending().await;
        };
        let is_judged = |edge: &Edge| !self.excused.contains(&edge.callee.service.to_string());
        let (begun, mut seen) = (clock::now(), clock::now());
        loop {
            tokio::time::sleep(interval).await;
            let since = edges(registry, begun.elapsed()).await;
            match since.map(|since| {
                guard::breach(
                    all,
                    &self.before,
                    since.iter().filter(|(edge, _)| is_judged(edge)),
                    evacuated,
                )
            }) {
                Ok(Some(breach)) => {
                    return format!(
                        "{} missed the guard {}: {}",
                        breach.service, breach.guard, breach.measured
                    );
                }
                Ok(None) => seen = clock::now(),
                Err(error) if seen.elapsed() > BLIND_MAX => return format!("cannot check the guards: {error}"),
                Err(_) => {}
            }
        }
    }
}

/// What all nodes of the registry have heard lately.
async fn edges(registry: &impl Drilling, within: Duration) -> Result<BTreeMap<Edge, Counts>, Error> {
    let request = TrafficRequest {
        within_ms: within.as_millis() as u64,
        whole_region: true,
        callees: true,
        ..TrafficRequest::default()
    };
    let reply = registry.traffic(request).await?;
    let mut edges = BTreeMap::<_, Counts>::new();
    for message in std::iter::once(&reply)
        .chain(&reply.nodes)
        .flat_map(|node| &node.traffic)
    {
        let (edge, counts) = Edge::read(message).map_err(|fault| tonic::Status::internal(fault.to_string()))?;
        edges.entry(edge).or_default().add(&counts);
    }
    Ok(edges)
}
