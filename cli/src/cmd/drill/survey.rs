//! Reports which of a region's services other regions could not take over. Deterministic, no I/O.

use std::collections::BTreeMap;

use mesh::{model::ServiceName, route::EvacuationPrediction};
use proto::admin::v1::ServiceRow;
use serde::Serialize;

use crate::{
    cmd::{services::format_service_name, top::gather::TrafficStats},
    render::TextTable,
};

/// A service that the other regions cannot take over.
#[derive(Debug, PartialEq, Serialize)]
pub(crate) struct ServiceWithoutFailover {
    service: String,
    requests_per_second: f64,
    problem: String,
}

/// The failover prediction for one region.
#[derive(Debug, Serialize)]
pub(crate) struct FailoverPrediction {
    pub(crate) stuck: Vec<ServiceWithoutFailover>,
    /// Each service's load next to the other regions' capacity, for the dashboard.
    #[serde(skip)]
    pub(crate) room: TextTable,
    /// Whether the prediction covers only exported services, because it came from a region other than the one to
    /// evacuate.
    pub(crate) exported_only: bool,
    /// Registry nodes that did not respond. Their proxies' requests are missing.
    pub(crate) unanswered: Vec<String>,
}

/// The services that other regions cannot take over, busiest first. `load` is each service's measured traffic.
pub(crate) fn find_services_without_failover(
    services: &[ServiceRow],
    load: &BTreeMap<String, TrafficStats>,
    predictions: &BTreeMap<ServiceName, EvacuationPrediction>,
) -> Vec<ServiceWithoutFailover> {
    let find_problem = |row: &ServiceRow| {
        let service = format_service_name(row.service.as_ref()?);
        let prediction = predictions.get(&ServiceName::parse(&service).ok()?)?;
        let requests_per_second = load.get(&service).map_or(0.0, |measured| measured.rate);
        let problem = prediction.problem.clone();
        Some(ServiceWithoutFailover {
            problem: problem.or_else(|| describe_capacity_shortage(row, prediction, requests_per_second))?,
            service,
            requests_per_second,
        })
    };
    let mut stuck: Vec<_> = services.iter().filter_map(find_problem).collect();
    stuck.sort_by(|one, other| other.requests_per_second.total_cmp(&one.requests_per_second));
    stuck
}

/// Compares the requests that other regions would get with their capacity, if all of them declare one.
fn describe_capacity_shortage(
    row: &ServiceRow,
    prediction: &EvacuationPrediction,
    requests_per_second: f64,
) -> Option<String> {
    let declared = prediction.remote_shares.keys().map(|region| {
        let place = row.places.iter().find(|place| place.region == region.as_str())?;
        Some(place.capacity_rps).filter(|declared| *declared > 0)
    });
    let capacity = declared.sum::<Option<u64>>()?;
    let needed = requests_per_second * prediction.remote_shares.values().sum::<f64>();
    ((capacity as f64) < needed)
        .then(|| format!("the other regions can serve {capacity} requests/s, including their own traffic"))
}

/// Each active service's load next to the other regions' capacity, busiest first.
pub(crate) fn build_capacity_table(
    services: &[ServiceRow],
    load: &BTreeMap<String, TrafficStats>,
    region: &str,
) -> TextTable {
    let called = services.iter().filter_map(|row| {
        let (name, load) = load.get_key_value(&format_service_name(row.service.as_ref()?))?;
        Some((name, load.rate, row))
    });
    let mut called: Vec<_> = called.collect();
    called.sort_by(|one, other| other.1.total_cmp(&one.1));
    let mut table = TextTable::new("SERVICE | REQUESTS/S | READY HERE | READY ELSEWHERE | CAPACITY ELSEWHERE");
    for (name, rate, row) in called {
        let ready_places = || row.places.iter().filter(|place| place.ready > 0);
        let places = |is_here| ready_places().filter(move |place| (place.region == region) == is_here);
        let ready = |is_here| places(is_here).map(|place| place.ready).sum::<u32>().to_string();
        let capacity: Option<u64> = places(false)
            .map(|place| Some(place.capacity_rps).filter(|declared| *declared > 0))
            .sum();
        let capacity = capacity.map_or_else(|| "not declared".to_owned(), |capacity| format!("{capacity}/s"));
        table.add_row(&[&name, &format!("{rate:.1}"), &ready(true), &ready(false), &capacity]);
    }
    table
}

pub(crate) fn build_failover_problem_table(stuck: &[ServiceWithoutFailover]) -> TextTable {
    let mut table = TextTable::new("SERVICE | REQUESTS/S | PROBLEM");
    for one in stuck {
        let rate = format!("{:.1}", one.requests_per_second);
        table.add_row(&[&one.service, &rate, &one.problem]);
    }
    table
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use mesh::model::{CatalogResource, CatalogUpdate, Cursor, Endpoint, EndpointState, Gateway, Timestamp, View};
    use proto::{
        admin::v1::ServicePlace,
        registry::v1::{self as pb, Service},
    };

    use super::*;

    /// Predicts a drill of `eu`, with one endpoint and a gateway in each ready place of `services`.
    fn list_problems(services: &[ServiceRow], load: &BTreeMap<String, TrafficStats>, percent: u8) -> Vec<String> {
        let mut upserts = Vec::new();
        for row in services {
            let name = &row.service.as_ref().unwrap().name;
            for place in row.places.iter().filter(|place| place.ready > 0) {
                let endpoint = Endpoint::try_from(pb::Endpoint {
                    id: format!("{name}-{}", place.region),
                    service: name.clone(),
                    namespace: "shop".into(),
                    region: place.region.clone(),
                    cluster: place.region.clone(),
                    zone: "a".into(),
                    address: "10.0.0.1".into(),
                    inbound_port: 15006,
                    state: pb::EndpointState::Ready.into(),
                    spiffe_id: "spiffe://td/ns/shop/sa/pay".into(),
                    ports: vec![80],
                    ..pb::Endpoint::default()
                })
                .unwrap();
                upserts.push(CatalogResource::Gateway(Gateway {
                    id: place.region.parse().unwrap(),
                    region: endpoint.locality.region.clone(),
                    cluster: endpoint.cluster.clone(),
                    address: "192.0.2.1:15443".into(),
                    state: EndpointState::Ready,
                    identity: endpoint.identity.clone(),
                }));
                upserts.push(endpoint.into());
            }
        }
        let view = View::default().with_update(CatalogUpdate {
            region: "eu".parse().unwrap(),
            held: Cursor::default(),
            full: true,
            upserts,
            removed: Vec::new(),
            committed_at: None,
        });
        let region = view.region().unwrap();
        let predictions = mesh::route::predict_evacuation(&view, region, percent, &BTreeSet::new(), Timestamp(0));
        let table = build_failover_problem_table(&find_services_without_failover(services, load, &predictions));
        table.rows().iter().map(|row| row.join(" ")).collect()
    }

    fn build_test_service(name: &str, places: &[(&str, u32, u64)]) -> ServiceRow {
        let place = |(region, ready, capacity_rps): &(&str, u32, u64)| ServicePlace {
            region: (*region).into(),
            endpoints: 2,
            ready: *ready,
            capacity_rps: *capacity_rps,
        };
        ServiceRow {
            service: Some(Service {
                name: name.into(),
                namespace: "shop".into(),
                ..Service::default()
            }),
            places: places.iter().map(place).collect(),
            ..ServiceRow::default()
        }
    }

    #[test]
    fn lists_only_services_that_cannot_fail_over() {
        let services = [
            build_test_service("alone", &[("eu", 2, 0), ("us", 0, 0)]),
            build_test_service("tight", &[("eu", 2, 0), ("us", 2, 20), ("ap", 1, 20)]),
            build_test_service("safe", &[("eu", 2, 0), ("us", 2, 20), ("ap", 1, 0)]),
            build_test_service("elsewhere", &[("us", 2, 0)]),
        ];
        let busy = TrafficStats {
            rate: 50.0,
            ..TrafficStats::default()
        };
        let load = ["tight.shop", "safe.shop"]
            .map(|name| (name.to_owned(), busy.clone()))
            .into();
        let rooms: Vec<_> = build_capacity_table(&services, &load, "eu")
            .rows()
            .iter()
            .map(|row| row.join(" "))
            .collect();
        assert_eq!(rooms, ["tight.shop 50.0 2 3 40/s", "safe.shop 50.0 2 3 not declared"]);
        let tight = "tight.shop 50.0 the other regions can serve 40 requests/s, including their own traffic";
        let alone = "alone.shop 0.0 only eu has ready endpoints";
        assert_eq!(list_problems(&services, &load, 100), [tight, alone]);
        assert_eq!(list_problems(&services, &load, 50), [alone]);
    }
}
