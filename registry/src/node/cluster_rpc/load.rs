//! Collects the current load of the region's workloads from all nodes.

use mesh::runtime::clock;
use proto::admin::v1::{self as pb, admin_client::AdminClient};

use super::NodeClients;
use crate::node::context::NodeContext;

/// The load that this node's proxies report.
pub(crate) fn node_loads(context: &NodeContext, request: &pb::EndpointLoadRequest) -> pb::EndpointLoadList {
    let now = clock::now().into_std();
    context.loads.list(&context.replica.state(), context.node, request, now)
}

/// The load that the proxies of all responding nodes report.
pub(crate) async fn region_loads(
    context: &NodeContext,
    nodes: &mut NodeClients,
    request: pb::EndpointLoadRequest,
) -> pb::EndpointLoadList {
    let call = |mut admin: AdminClient<_>| async move { admin.list_endpoint_load(request).await };
    let others = nodes.query_all(context, call).await;
    let mut all = node_loads(context, &request);
    for list in others {
        all.endpoints.extend(list.endpoints);
        all.clients.extend(list.clients);
        all.is_truncated |= list.is_truncated;
    }
    all
}
