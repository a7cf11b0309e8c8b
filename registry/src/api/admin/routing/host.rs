//! `isthmus why` for a host that has routes but is no service: a name without workloads, or an external host.

use mesh::{
    model::Namespace,
    route::{self, EgressRoutes, RouteDecision, RouteSource, RouteTarget, SampleRequest},
    runtime::clock,
};
use proto::admin::v1 as pb;

use super::{EjectionCounts, authorize_backends, build_candidates, describe_partial_view, list_weighted_targets};
use crate::{
    api::admin::AdminHandler, error::check_parsed_field, node::context::ApiResult, store::catalog::CatalogState,
};

impl AdminHandler {
    /// Returns `None` if the source has no routes for the destination.
    pub(super) async fn explain_host(
        &self,
        state: &CatalogState,
        request: &pb::WhyRequest,
        source: &RouteSource,
    ) -> ApiResult<Option<pb::WhyReply>> {
        let view = self.context.views.load();
        let mut client = source.client.placed_in(&source.locality, &source.cluster);
        client.namespace = client.namespace.or_else(|| Namespace::parse("default").ok());
        let found = EgressRoutes::compile(&view, &client).find_host_rules(&view, &request.destination);
        let Some((table, protocol)) = found else {
            return Ok(None);
        };
        let ejected = match source.locality.region == self.context.config.region {
            true => self.collect_ejections(state, &request.source).await,
            false => EjectionCounts::default(),
        };
        let headers = request.headers.iter().map(String::as_str);
        let sample = SampleRequest::new(&request.destination, &request.method, &request.path, headers);
        let sample = check_parsed_field("request", sample)?;
        let caller = self.resolve_caller(state, request, source)?;
        let mut reply = pb::WhyReply {
            caller: caller.display_name(),
            ..pb::WhyReply::default()
        };
        if let RouteDecision::Rule(entry, _) = table.decide_sample(protocol, &sample.routing_attributes()) {
            let evidence = |target: &RouteTarget| ejected.for_route(&view, source, target);
            let explained = route::explain_rule(&view, source, &[], clock::wall(), entry, evidence);
            let targets = list_weighted_targets(entry);
            reply.admissions = authorize_backends(&view, &targets, &caller, source, request, &explained.rows)?;
            reply.candidates = build_candidates(&view, &explained.rows, &ejected);
            (reply.rule, reply.verdict) = (entry.name.to_string(), explained.verdict);
        } else {
            let outcome = match (table.replaces_host(), protocol.is_http()) {
                (true, true) => "the response is 404",
                (true, false) => "the connection is refused",
                (false, _) => "it goes to the host itself, if egress allows that",
            };
            reply.verdict = format!("no rule matches this request: {outcome}");
        }
        reply.verdict.extend(describe_partial_view(
            &self.context.config.region,
            &source.locality.region,
        ));
        Ok(Some(reply))
    }
}
