//! Foreign trust domains: adding, listing and removing them.

use http::Uri;
use mesh::{
    identity::{SpiffeId, TrustBundle, TrustDomain},
    model::{ForeignTrustDomain, RegionId, Revision, Timestamp},
};
use proto::admin::v1 as pb;

use super::{AdminHandler, lookup};
use crate::{
    api::fields::{invalid_field, parse_optional, parse_set, to_strings},
    error::check_parsed_field,
    identity::authority::{external::has_uri_constraint, read_certificates},
    node::context::ApiResult,
    operations::monitor::foreign_bundles::fetch_bundle,
    store::catalog::{BundleEndpoint, CatalogCommand, CatalogState, TrustDomainRecord},
};

const HTTPS_SPIFFE: &str = "https_spiffe";
const HTTPS_WEB: &str = "https_web";

impl AdminHandler {
    pub(crate) async fn list_trust_domains(&self, options: pb::ReadOptions) -> ApiResult<pb::TrustDomainList> {
        let reading = self.read_catalog(Some(options)).await?;
        Ok(pb::TrustDomainList {
            trust_domains: self.trust_domain_statuses(&reading.state),
            position: Some(reading.position),
        })
    }

    pub(super) fn trust_domain_statuses(&self, state: &CatalogState) -> Vec<pb::TrustDomainStatus> {
        let now = self.context.now();
        state
            .foreign_domains()
            .map(|record| build_status(record, now))
            .collect()
    }

    pub(crate) async fn add_trust_domain(
        &self,
        request: pb::AddTrustDomainRequest,
    ) -> ApiResult<pb::TrustDomainStatus> {
        let name: TrustDomain = check_parsed_field("name", request.name.parse())?;
        let (endpoint, may_call) = (parse_endpoint(&request)?, parse_set("may_call", &request.may_call)?);
        let bootstrap = parse_bootstrap_bundle(&request.bundle, &name, &endpoint, &self.context.config.region)?;
        let (state, now) = (self.latest_state().await?, self.context.now());
        check_parsed_field("name", state.check_foreign_name(&name))?;
        let record = match state.foreign_domain(&name) {
            // Without a fetch, so that access can be withdrawn while the endpoint is down.
            Some(stored) if stored.endpoint == endpoint && bootstrap.is_none() => {
                let mut record = TrustDomainRecord::clone(stored);
                record.domain.may_call = may_call;
                record
            }
            _ => {
                let fetched = fetch_bundle(&self.context, &name, &endpoint, bootstrap).await;
                let bundle =
                    fetched.map_err(|error| invalid_field("url", format!("cannot fetch the bundle: {error}")))?;
                // A poll may have been committed during the fetch.
                let stored = self.latest_state().await?.foreign_domain(&name).cloned();
                TrustDomainRecord {
                    domain: ForeignTrustDomain { bundle, may_call },
                    endpoint,
                    fetched_at: now,
                    attempted_at: now,
                    error: String::new(),
                    revision: stored.map_or(Revision(0), |stored| stored.revision),
                }
            }
        };
        let status = build_status(&record, now);
        self.commit(CatalogCommand::PutTrustDomain(record.into())).await?;
        Ok(status)
    }

    pub(crate) async fn remove_trust_domain(&self, request: pb::RemoveTrustDomainRequest) -> ApiResult<pb::Committed> {
        let name: TrustDomain = check_parsed_field("name", request.name.parse())?;
        let state = self.latest_state().await?;
        if state.foreign_domain(&name).is_none() {
            let known = state.foreign_domains().map(|record| record.domain.name().to_string());
            return Err(lookup::not_found_error(
                "trust domain",
                name,
                known,
                "isthmus trust-domains lists them",
            ));
        }
        self.commit(CatalogCommand::RemoveTrustDomain(name)).await
    }
}

fn parse_endpoint(request: &pb::AddTrustDomainRequest) -> ApiResult<BundleEndpoint> {
    let url: Uri = check_parsed_field("url", request.url.parse())?;
    if url.scheme_str() != Some("https") || url.authority().is_none_or(|it| it.as_str().contains('@')) {
        return Err(invalid_field("url", "must start with https:// and have no user name"));
    }
    let spiffe_id: Option<SpiffeId> = parse_optional("endpoint_id", &request.endpoint_id)?;
    let web_roots = match (request.profile.as_str(), &spiffe_id, request.web_roots.as_str()) {
        (HTTPS_SPIFFE, Some(_), "") | (HTTPS_WEB, None, "") => Vec::new(),
        (HTTPS_WEB, None, roots) => parse_certificates("web_roots", roots)?,
        (HTTPS_WEB, ..) => return Err(invalid_field("endpoint_id", "is only for the profile https_spiffe")),
        (HTTPS_SPIFFE, None, _) => return Err(invalid_field("endpoint_id", "is required for https_spiffe")),
        (HTTPS_SPIFFE, ..) => return Err(invalid_field("web_roots", "is only for the profile https_web")),
        _ => return Err(invalid_field("profile", "must be https_spiffe or https_web")),
    };
    Ok(BundleEndpoint {
        url: request.url.clone(),
        spiffe_id,
        web_roots,
    })
}

fn parse_bootstrap_bundle(
    text: &str,
    name: &TrustDomain,
    endpoint: &BundleEndpoint,
    region: &RegionId,
) -> ApiResult<Option<TrustBundle>> {
    if text.is_empty() {
        return Ok(None);
    }
    if endpoint.spiffe_id.as_ref().is_none_or(|id| id.trust_domain() != *name) {
        return Err(invalid_field(
            "bundle",
            format!("is only for an https_spiffe endpoint with an ID in {name}"),
        ));
    }
    let bundle = match text.trim_start().starts_with('{') {
        true => TrustBundle::parse_json(name.clone(), region.clone(), text),
        false => TrustBundle::new(name.clone(), region.clone(), 0, parse_certificates("bundle", text)?),
    };
    check_parsed_field("bundle", bundle).map(Some)
}

fn parse_certificates(field: &'static str, pem: &str) -> ApiResult<Vec<Vec<u8>>> {
    read_certificates(pem, field).map_err(|_| invalid_field(field, "has no valid PEM certificates"))
}

fn build_status(record: &TrustDomainRecord, now: Timestamp) -> pb::TrustDomainStatus {
    let (domain, id) = (&record.domain, record.endpoint.spiffe_id.as_ref());
    let mut error = record.error.as_str();
    if error.is_empty() && !domain.may_call.is_empty() && domain.bundle.anchors().any(|der| has_uri_constraint(&der)) {
        error = "a root has a URI name constraint, which proxies cannot check, so they refuse its clients";
    }
    pb::TrustDomainStatus {
        name: domain.name().to_string(),
        url: record.endpoint.url.clone(),
        profile: id.map_or(HTTPS_WEB, |_| HTTPS_SPIFFE).to_owned(),
        endpoint_id: id.map(ToString::to_string).unwrap_or_default(),
        may_call: to_strings(&domain.may_call),
        sequence: domain.bundle.sequence(),
        roots: domain.bundle.anchors().len() as u64,
        fetched_at_ms: record.fetched_at.0,
        error: error.to_owned(),
        stale: record.is_stale(now),
    }
}

/// The name and value of a trust domain in the audit log.
pub(super) fn describe_trust_domain(state: &CatalogState, name: &TrustDomain) -> (String, Option<String>) {
    let value = state.foreign_domain(name).map(|record| {
        let (url, services) = (&record.endpoint.url, to_strings(&record.domain.may_call).join(", "));
        let server = record.endpoint.spiffe_id.as_ref().map_or(HTTPS_WEB, SpiffeId::as_str);
        format!(
            "{url} ({server}) at revision {}, may call [{services}]",
            record.revision
        )
    });
    (format!("trust domain {name}"), value)
}
