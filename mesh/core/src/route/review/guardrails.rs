//! Finds the fields that a guardrail overrides. They are warnings, because the proxies enforce the guardrail whichever
//! object came first. Deterministic, no I/O.

#[cfg(test)]
mod tests;

use crate::{
    model::{ObjectId, Timestamp},
    route::{AuthServiceEgress, ClientAttributes, egress::guardrails::EgressGuardrails},
    rules::{
        EgressPolicySpec, FieldFinding, ParsedObject, ServiceEntrySpec, Spec,
        access::{JwksSource, JwtRule, MtlsMode, is_root_namespace},
        expiry::format_time,
        guardrail::EXCEPTIONS_ANNOTATION,
    },
    view::View,
};

/// How many overridden objects the warning on a guardrail names.
const NAMED_MAX: usize = 5;
/// Later than any `openUntil`, so that findings describe the lasting state.
const END_OF_TIME: Timestamp = Timestamp(i64::MAX);

/// A field that would loosen a guardrail.
pub(super) struct GuardrailConflict {
    pub(super) path: String,
    guardrail: ObjectId,
}

impl GuardrailConflict {
    /// Finds the fields of an object that guardrails override.
    pub(super) fn find_all(view: &View, parsed: &ParsedObject) -> Vec<Self> {
        let id = &parsed.object.id;
        if parsed.guardrail().is_some() || Some(id.region()) != view.region() {
            return Vec::new();
        }
        let egress = || EgressGuardrails::compile(view, &ClientAttributes::in_namespace(Some(id.namespace())));
        match &parsed.rule {
            Spec::PeerMode(peer) => {
                let guardrail = view.find_mtls_guardrail(id.namespace());
                let ports = peer.ports.iter();
                let ports = ports.map(|(port, mode)| (format!("spec.portLevelMtls.{port}"), *mode));
                let modes = std::iter::once(("spec.mtls.mode".to_owned(), peer.mode)).chain(ports);
                let loose = modes.filter(|(_, mode)| mode.is_some_and(|mode| mode != MtlsMode::Strict));
                loose
                    .filter_map(|(path, _)| Some(Self::new(&path, &guardrail?.object.id)))
                    .collect()
            }
            Spec::Egress(policy) => check_egress_policy(&egress(), policy),
            Spec::Outside(entry) if !is_root_namespace(id.namespace()) => check_service_entry(&egress(), entry),
            Spec::Provider(provider) => {
                let egress = AuthServiceEgress::compile(view, id.namespace());
                let denier = egress.check_provider(provider, END_OF_TIME).err();
                Vec::from_iter(denier.map(|guardrail| Self::new("spec.address", guardrail)))
            }
            Spec::Tokens(tokens) => check_issuers(&AuthServiceEgress::compile(view, id.namespace()), &tokens.issuers),
            _ => Vec::new(),
        }
    }

    fn new(path: &str, guardrail: &ObjectId) -> Self {
        let (path, guardrail) = (path.to_owned(), guardrail.clone());
        Self { path, guardrail }
    }

    pub(super) fn describe(&self) -> String {
        format!(
            "is overridden by the guardrail {}; remove it, or ask for an exception",
            self.guardrail
        )
    }
}

fn find_denied(guardrails: &EgressGuardrails, path: &str, destinations: &[(String, u16)]) -> Option<GuardrailConflict> {
    let mut destinations = destinations.iter();
    let denier = destinations.find_map(|(host, port)| guardrails.check_allowed(host, *port, END_OF_TIME).err())?;
    Some(GuardrailConflict::new(path, denier))
}

fn check_egress_policy(guardrails: &EgressGuardrails, policy: &EgressPolicySpec) -> Vec<GuardrailConflict> {
    let mut conflicts = Vec::new();
    for (path, allows_all) in [
        ("spec.default", !policy.denies),
        ("spec.openUntil", policy.open_until.is_some()),
    ] {
        if allows_all {
            conflicts.extend(find_denied(guardrails, path, &[("*".to_owned(), 0)]));
        }
    }
    for (at, rule) in policy.allowed.iter().enumerate() {
        let path = format!("spec.allow[{at}]");
        conflicts.extend(find_denied(guardrails, &path, &rule.boundary_destinations()));
    }
    if let Some((guardrail, required)) = guardrails.gateway()
        && policy.gateway.as_ref().is_some_and(|own| own != required)
    {
        conflicts.push(GuardrailConflict::new("spec.gateway", guardrail));
    }
    conflicts
}

fn check_service_entry(guardrails: &EgressGuardrails, entry: &ServiceEntrySpec) -> Vec<GuardrailConflict> {
    let ports = entry.ports.iter().map(|port| port.number);
    let ports = ports.chain(entry.ports.is_empty().then_some(0));
    let dialed: Vec<_> = ports
        .flat_map(|port| entry.hosts.iter().map(move |host| (host.to_string(), port)))
        .collect();
    let path = if entry.endpoints.is_empty() {
        "spec.ports"
    } else {
        "spec.endpoints"
    };
    let check_upstream =
        |(host, port): &(String, u16)| find_denied(guardrails, path, &entry.upstream_addresses(host, *port));
    let conflict = find_denied(guardrails, "spec.hosts", &dialed);
    Vec::from_iter(conflict.or_else(|| dialed.iter().find_map(check_upstream)))
}

fn check_issuers(egress: &AuthServiceEgress, issuers: &[JwtRule]) -> Vec<GuardrailConflict> {
    let check = |(at, issuer): (usize, &JwtRule)| {
        let (field, url) = match &issuer.keys {
            JwksSource::At(url) => ("jwksUri", url),
            JwksSource::Discovered(url) => ("issuer", url),
            JwksSource::Given(_) => return None,
        };
        let guardrail = egress
            .check_key_url(&issuer.keys, &url.parse().ok()?, END_OF_TIME)
            .err()?;
        Some(GuardrailConflict::new(
            &format!("spec.jwtRules[{at}].{field}"),
            guardrail,
        ))
    };
    issuers.iter().enumerate().filter_map(check).collect()
}

/// Warns an object about its overridden fields, and a guardrail about its expired exceptions and what it overrides.
pub(super) fn review_guardrails(view: &View, parsed: &ParsedObject) -> Vec<FieldFinding> {
    let Some(guardrail) = parsed.guardrail() else {
        let conflicts = GuardrailConflict::find_all(view, parsed).into_iter();
        return conflicts
            .map(|it| FieldFinding::warning(&it.path, it.describe()))
            .collect();
    };
    let mut findings = Vec::new();
    for expired in guardrail.exceptions.iter().filter(|it| !view.is_exception_active(it)) {
        let (name, at) = (&expired.name, format_time(expired.expires_at));
        let path = format!("metadata.annotations.{EXCEPTIONS_ANNOTATION}");
        let text = format!("exception {name} expired at {at}; remove or extend it");
        findings.push(FieldFinding::warning(&path, text));
    }
    let overridden = list_overridden_objects(view, &parsed.object.id);
    if !overridden.is_empty() {
        let names = overridden[..overridden.len().min(NAMED_MAX)].join(", ");
        let text = format!("overrides {names}; `isthmus access report` lists all such objects");
        findings.push(FieldFinding::warning("spec", text));
    }
    findings
}

/// Names the objects that would loosen a guardrail.
#[must_use]
pub fn list_overridden_objects(view: &View, guardrail: &ObjectId) -> Vec<String> {
    let overridden = view.local_objects().filter(|parsed| {
        let conflicts = GuardrailConflict::find_all(view, parsed);
        conflicts.iter().any(|it| it.guardrail == *guardrail)
    });
    overridden.map(|parsed| parsed.object.id.to_string()).collect()
}
