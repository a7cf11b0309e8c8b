//! Assembles the view that a region's proxies route by from list calls, which registries of earlier releases have too.

use std::collections::BTreeSet;

use mesh::model::{CatalogResource, CatalogUpdate, Cursor, Endpoint, EndpointId, Timestamp, TrafficOverride, View};
use proto::admin::v1::{Drill, ListObjectsRequest, ReadOptions, ServiceRow, StatusRequest};

use crate::{
    cmd::{access::pair_services_with_endpoints, objects::config_object_from_row},
    connect::{RegistryAdminClient, rpc},
    failure::{CliResult, OrFail},
};

/// A local read works without a leader.
const READ: ReadOptions = ReadOptions { local: true };

/// Returns the view of the region `own`, and the endpoints that it cannot reach. The view has only what decides whether
/// a request can leave a region.
pub(super) async fn fetch_routing_view(
    client: &RegistryAdminClient,
    own: &str,
    services: &[ServiceRow],
) -> CliResult<(View, BTreeSet<EndpointId>)> {
    let (services, status, drills, policies, rules) = tokio::try_join!(
        pair_services_with_endpoints(client, Some(READ), services.to_vec()),
        async { rpc!(client.get_status(StatusRequest { read: Some(READ) })).await },
        async { rpc!(client.list_drills(READ)).await },
        fetch_objects(client, "FailoverPolicy"),
        fetch_objects(client, "DestinationRule"),
    )?;
    let (mut upserts, mut unreachable) = ([policies, rules].concat(), BTreeSet::new());
    for (row, endpoints) in services {
        for endpoint in endpoints {
            // The registry does not count the endpoints that it cannot reach as ready.
            let mut places = row.places.iter();
            let is_reachable = places.any(|place| place.region == endpoint.region && place.ready > 0);
            let endpoint = Endpoint::try_from(endpoint).or_fail()?;
            unreachable.extend((!is_reachable).then(|| endpoint.id.clone()));
            upserts.push(endpoint.into());
        }
        if let Some(service) = row.service {
            upserts.push(CatalogResource::Service(service.try_into().or_fail()?));
        }
    }
    for gateway in status.gateways {
        upserts.push(CatalogResource::Gateway(gateway.try_into().or_fail()?));
    }
    upserts.extend(drills.drills.iter().filter_map(override_from_drill));
    let view = View::default().with_update(CatalogUpdate {
        region: own.parse().or_fail()?,
        held: Cursor::default(),
        full: true,
        upserts,
        removed: Vec::new(),
        committed_at: None,
    });
    Ok((view, unreachable))
}

async fn fetch_objects(client: &RegistryAdminClient, kind: &str) -> CliResult<Vec<CatalogResource>> {
    let request = ListObjectsRequest {
        kind: kind.to_owned(),
        read: Some(READ),
        ..ListObjectsRequest::default()
    };
    let listed = rpc!(client.list_objects(request)).await?;
    let objects = listed.objects.iter().filter_map(config_object_from_row);
    Ok(objects.map(CatalogResource::Object).collect())
}

fn override_from_drill(drill: &Drill) -> Option<CatalogResource> {
    Some(CatalogResource::Override(TrafficOverride {
        id: drill.id.parse().ok()?,
        region: drill.region.parse().ok()?,
        percent: drill.percent.try_into().ok()?,
        expires_at: Timestamp(drill.ends_at_ms),
        // The list does not say which region started a drill, and routing does not depend on it.
        origin: drill.region.parse().ok()?,
        reason: String::new(),
    }))
}
