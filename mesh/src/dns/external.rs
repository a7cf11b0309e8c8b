//! Address records for the hosts of ServiceEntries and routes, for an application whose traffic is captured.
//! Deterministic, no I/O.

use hickory_proto::{
    op::Message,
    rr::{RData, Record},
};

use super::{
    answer::{DnsAction, DnsOutcome, build_empty_response},
    zone::QueryContext,
};
use crate::route::EgressRoutes;

/// The response to an A or AAAA query for a host that has virtual addresses. `None` for all other queries, which are
/// forwarded.
pub(super) fn resolve_external_host(
    egress: &EgressRoutes,
    request: &[u8],
    context: QueryContext<'_>,
) -> Option<DnsAction> {
    let request = Message::from_vec(request).ok()?;
    let query = request.queries.first()?;
    let mut addresses = egress.virtual_addresses(&query.name().to_ascii())?.into_iter();
    let address = addresses.find(|address| RData::from(*address).record_type() == query.query_type())?;
    let mut response = build_empty_response(&request);
    response.metadata.authoritative = true;
    let mut outcome = DnsOutcome::NoData;
    if context.can_reach(address) {
        response.add_answer(Record::from_rdata(
            query.name().clone(),
            context.ttl,
            RData::from(address),
        ));
        outcome = DnsOutcome::Answer;
    }
    Some(DnsAction::Send(response.to_vec().ok()?, outcome))
}
