//! AuthorizationPolicy. A policy matches if any rule does; a rule needs a matching source, a matching operation and all
//! of its conditions. Deterministic, no I/O.

use std::collections::BTreeSet;

use super::{
    AccessRequest, MeshDomains, PolicyTarget,
    target::read_selector_or_targets,
    term::{PolicyAttribute, PolicyCondition, has_values},
};
use crate::{
    model::{Labels, Namespace},
    rules::{ObjectMetadata, PathPrefixFilter, SpecField},
};

/// The annotation that makes a policy log its result without enforcing it.
pub(crate) const DRY_RUN: &str = "istio.io/dry-run";
/// Maximum service accounts per source, as in Istio.
const ACCOUNTS_MAX: usize = 16;

/// What a policy does with a matching request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PolicyAction {
    /// Allows the request. Once an ALLOW policy exists, unmatched requests are denied.
    Allow,
    Deny,
    /// Logs the request without affecting the decision.
    Audit,
    /// Delegates the decision to this external provider (CUSTOM).
    Ask(Box<str>),
}

/// A parsed AuthorizationPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AuthorizationPolicySpec {
    /// Selects workloads by label. Empty selects the whole namespace.
    pub selector: Labels,
    /// The Gateways and Services that it applies to, in place of the selector.
    pub targets: Vec<PolicyTarget>,
    pub action: PolicyAction,
    /// Dry run: the policy is evaluated and counted, but not enforced.
    pub is_dry: bool,
    pub(crate) rules: Vec<PolicyRule>,
}

impl AuthorizationPolicySpec {
    /// The ID paths of example clients that the policy admits by `cluster.local`. `namespace` is the policy's.
    pub(crate) fn admitted_local_clients(&self, namespace: &Namespace) -> BTreeSet<String> {
        self.local_client_paths(self.action == PolicyAction::Deny, namespace)
    }

    /// The ID paths of example clients that the policy keeps out by `cluster.local`. `namespace` is the policy's.
    pub(crate) fn denied_local_clients(&self, namespace: &Namespace) -> BTreeSet<String> {
        self.local_client_paths(self.action == PolicyAction::Allow, namespace)
    }

    /// `is_negated` selects fields such as `notPrincipals` instead of `principals`.
    fn local_client_paths(&self, is_negated: bool, namespace: &Namespace) -> BTreeSet<String> {
        let is_enforced = !self.is_dry && matches!(self.action, PolicyAction::Allow | PolicyAction::Deny);
        let conditions = self
            .rules
            .iter()
            .filter(|_| is_enforced)
            .flat_map(PolicyRule::all_conditions);
        conditions
            .flat_map(|condition| condition.local_client_paths(is_negated, namespace))
            .collect()
    }
}

/// One rule of an AuthorizationPolicy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PolicyRule {
    /// Sources, of which one must match. Empty matches any.
    from: Vec<Vec<PolicyCondition>>,
    /// Operations, of which one must match. Empty matches any.
    to: Vec<Vec<PolicyCondition>>,
    /// Conditions, all of which must match.
    when: Vec<PolicyCondition>,
    /// The common prefix of the rule's paths, used to skip non-matching requests quickly.
    pub(crate) stem: PathPrefixFilter,
}

impl PolicyRule {
    pub(crate) fn all_conditions(&self) -> impl Iterator<Item = &PolicyCondition> {
        self.from.iter().chain(&self.to).flatten().chain(&self.when)
    }

    /// Whether this rule is certain to match all requests that `other` matches, of those that `call` describes.
    pub(crate) fn covers(
        &self,
        other: &Self,
        call: Option<&AccessRequest<'_>>,
        mesh: &MeshDomains,
        is_allow: bool,
    ) -> bool {
        let follows = |terms: &[PolicyCondition], given: &[PolicyCondition]| {
            terms.iter().all(|term| match call {
                Some(call) if term.attribute.name_if_unspecified(call).is_none() => term.matches(call, mesh, is_allow),
                _ => given.iter().any(|it| term.follows_from(it)),
            })
        };
        let includes = |own: &[Vec<PolicyCondition>], others: &[Vec<PolicyCondition>]| {
            let is_covered = |given: &[PolicyCondition]| own.is_empty() || own.iter().any(|it| follows(it, given));
            is_covered(&[]) || !others.is_empty() && others.iter().map(Vec::as_slice).all(is_covered)
        };
        includes(&self.from, &other.from) && includes(&self.to, &other.to) && follows(&self.when, &other.when)
    }

    pub(crate) fn is_unconditional(&self) -> bool {
        self.all_conditions().next().is_none()
    }

    fn is_http(&self) -> bool {
        self.all_conditions().any(|term| term.attribute.is_http())
    }

    /// Whether the rule matches. On opaque TCP, an ALLOW rule with HTTP conditions never matches, while other rules
    /// ignore those conditions.
    pub(crate) fn matches(&self, call: &AccessRequest<'_>, mesh: &MeshDomains, is_allow: bool) -> bool {
        let is_tcp = call.request.is_none();
        if is_tcp && is_allow && self.is_http() {
            return false;
        }
        let fits = |term: &PolicyCondition| is_tcp && term.attribute.is_http() || term.matches(call, mesh, is_allow);
        let one_of = |all: &[Vec<PolicyCondition>]| all.is_empty() || all.iter().any(|terms| terms.iter().all(fits));
        one_of(&self.from) && one_of(&self.to) && self.when.iter().all(fits)
    }
}

/// Parses a value of [`DRY_RUN`] as Go's `strconv.ParseBool` does, which Istio uses.
pub(crate) fn parse_dry_run(value: &str) -> Option<bool> {
    match value {
        "1" | "t" | "T" | "true" | "True" | "TRUE" => Some(true),
        "0" | "f" | "F" | "false" | "False" | "FALSE" => Some(false),
        _ => None,
    }
}

/// Parses an AuthorizationPolicy's `spec`.
pub(in crate::rules) fn read_authorization_policy(
    spec: &SpecField<'_>,
    metadata: &ObjectMetadata,
) -> AuthorizationPolicySpec {
    let own = &metadata.namespace;
    let (action, provider) = (spec.get("action"), spec.get("provider"));
    let rules = spec.get("rules");
    let dry_run = metadata.annotations.get(DRY_RUN);
    let mut is_dry = dry_run.and_then(parse_dry_run) == Some(true);
    let (selector, targets) = read_selector_or_targets(spec);
    let read = match action.text() {
        None | Some("ALLOW") => PolicyAction::Allow,
        Some("DENY") => PolicyAction::Deny,
        Some("AUDIT") => PolicyAction::Audit,
        Some("CUSTOM") => PolicyAction::Ask(provider.get("name").text().unwrap_or_default().into()),
        Some(other) => {
            action.reject(format!("{other} is not one of ALLOW, DENY, AUDIT and CUSTOM"));
            // Keep parsing, so that other errors are reported too.
            PolicyAction::Allow
        }
    };
    let is_custom = matches!(read, PolicyAction::Ask(_));
    if read == PolicyAction::Ask("".into()) {
        provider.reject("has no name; name the ExternalAuthorization that decides");
    } else if !is_custom && provider.is_some() {
        provider.reject("is for action CUSTOM only");
    }
    if (is_custom || read == PolicyAction::Deny) && rules.items().is_empty() {
        rules.reject("is missing; a DENY or CUSTOM policy needs rules; [{}] matches everything");
    }
    if is_dry && !matches!(read, PolicyAction::Allow | PolicyAction::Deny) {
        let error = format!("cannot be combined with {DRY_RUN}; only ALLOW and DENY can");
        // Earlier releases stored and enforced such policies with the other spellings of `true`.
        match dry_run {
            Some("true") => action.reject(error),
            _ => action.reject_unless_stored(error),
        }
        is_dry = false;
    }
    let policy = AuthorizationPolicySpec {
        selector,
        is_dry,
        rules: rules
            .items()
            .iter()
            .map(|rule| read_rule(rule, &read, own, &targets))
            .collect(),
        targets,
        action: read,
    };
    if policy.action == PolicyAction::Allow && policy.rules.is_empty() {
        spec.warn_keep_checking("allows nothing: every request to these workloads is denied");
    }
    policy
}

/// Parses one AuthorizationPolicy rule: its `from`, `to` and `when`.
pub(super) fn read_rule(
    rule: &SpecField<'_>,
    action: &PolicyAction,
    own: &Namespace,
    targets: &[PolicyTarget],
) -> PolicyRule {
    let list = |key, inner, read: &dyn Fn(&SpecField<'_>) -> Vec<PolicyCondition>| {
        let list = rule.get(key);
        let items = list.items();
        if list.is_some() && items.is_empty() {
            list.reject("is empty; leave it out to match everything");
        }
        let read = |item: &SpecField<'_>| {
            let inside = item.get(inner);
            let terms = read(&inside);
            // Reject only a missing or empty item. One with misspelled fields already gets unknown-field errors.
            if terms.is_empty() && (inside.is_empty() || !inside.is_some()) {
                inside.reject("has no conditions; leave the item out to match everything");
            }
            terms
        };
        items.iter().map(read).collect()
    };
    let from = list("from", "source", &|source| read_source(source, own, targets));
    let to: Vec<Vec<PolicyCondition>> = list("to", "operation", &|operation| read_operation(operation, own));
    let prefix = |terms: &Vec<PolicyCondition>| terms.iter().find_map(PolicyCondition::path_prefix);
    let stem = PathPrefixFilter::common(to.iter().map(|terms| prefix(terms).unwrap_or_default()));
    let when = rule.get("when").read_items(|condition| read_condition(condition, own));
    let read = PolicyRule { from, to, when, stem };
    let has_port = read
        .all_conditions()
        .any(|term| term.attribute == PolicyAttribute::Port);
    match action {
        PolicyAction::Ask(_) if read.all_conditions().any(|term| term.attribute.is_identity()) => rule.reject(
            "tests the client's identity, which action CUSTOM leaves to the provider; the provider receives it",
        ),
        PolicyAction::Deny if read.is_http() && !has_port => rule.warn_keep_checking(
            "has HTTP conditions: on opaque TCP ports it denies every connection that matches the rest; name ports",
        ),
        _ => {}
    }
    read
}

fn read_conditions(
    of: &SpecField<'_>,
    own: &Namespace,
    fields: &[(&str, &str, PolicyAttribute)],
) -> Vec<PolicyCondition> {
    let read = |(name, not, attribute): &(&str, &str, PolicyAttribute)| {
        PolicyCondition::read(attribute.clone(), &of.get(name), &of.get(not), own)
    };
    let terms: Vec<_> = fields.iter().filter_map(read).collect();
    let lists = fields.iter().flat_map(|(name, not, _)| [of.get(name), of.get(not)]);
    for list in lists.filter(SpecField::is_empty) {
        // As in Istio: an empty list is no condition, and at least one condition is required.
        if terms.is_empty() {
            list.reject(
                "is empty, and no other field sets a condition; add a value, or remove the item to match everything",
            );
        } else {
            list.warn_keep_checking("is empty, so it sets no condition");
        }
    }
    terms
}

fn read_source(source: &SpecField<'_>, own: &Namespace, targets: &[PolicyTarget]) -> Vec<PolicyCondition> {
    let accounts = [source.get("serviceAccounts"), source.get("notServiceAccounts")];
    for list in accounts.iter().filter(|list| has_values(list)) {
        let others = ["principals", "notPrincipals", "namespaces", "notNamespaces"];
        if others.iter().any(|other| has_values(&source.get(other))) {
            list.reject("cannot be combined with principals or namespaces; choose one");
        }
        if list.items().len() > ACCOUNTS_MAX {
            list.reject(format!("has more than {ACCOUNTS_MAX} entries"));
        }
    }
    // Only an ingress enforces a policy for Gateways, and it knows the client's address.
    let present = |keys: [&str; 2]| {
        let lists = keys.map(|key| source.get(key).present()).into_iter().flatten();
        lists.filter(|_| targets.is_empty() || targets.iter().any(|it| it.service().is_some()))
    };
    for list in present(["ipBlocks", "notIpBlocks"]) {
        list.warn_keep_checking("is the address of the connection: clients in other clusters have a gateway's address");
    }
    for list in present(["remoteIpBlocks", "notRemoteIpBlocks"]) {
        list.warn_keep_checking(
            "is read from x-forwarded-for, which the client can set; use it to allow requests only together with \
             principals, or at an ingress, which knows the client's address",
        );
    }
    let fields = [
        ("principals", "notPrincipals", PolicyAttribute::Principal),
        (
            "requestPrincipals",
            "notRequestPrincipals",
            PolicyAttribute::TokenPrincipal,
        ),
        ("namespaces", "notNamespaces", PolicyAttribute::Namespace),
        ("serviceAccounts", "notServiceAccounts", PolicyAttribute::Account),
        ("trustDomains", "notTrustDomains", PolicyAttribute::Domain),
        ("ipBlocks", "notIpBlocks", PolicyAttribute::Ip),
        ("remoteIpBlocks", "notRemoteIpBlocks", PolicyAttribute::RemoteIp),
    ];
    read_conditions(source, own, &fields)
}

fn read_operation(operation: &SpecField<'_>, own: &Namespace) -> Vec<PolicyCondition> {
    let fields = [
        ("hosts", "notHosts", PolicyAttribute::Host),
        ("ports", "notPorts", PolicyAttribute::Port),
        ("methods", "notMethods", PolicyAttribute::Method),
        ("paths", "notPaths", PolicyAttribute::Path),
    ];
    read_conditions(operation, own, &fields)
}

/// Parses a condition: `{key, values, notValues}`.
fn read_condition(condition: &SpecField<'_>, own: &Namespace) -> Option<PolicyCondition> {
    let key = condition.get("key");
    let Some(attribute) = parse_condition_key(key.text().unwrap_or_default()) else {
        key.reject(
            "is not a supported condition key; use source.principal, request.headers[x-name] or another key in \
             docs/reference/rules.md",
        );
        condition.mark_all_read();
        return None;
    };
    let term = PolicyCondition::read(attribute, &condition.get("values"), &condition.get("notValues"), own);
    term.or_else(|| condition.reject_as_none("has neither values nor notValues"))
}

fn parse_condition_key(key: &str) -> Option<PolicyAttribute> {
    let claim = |name: &str| PolicyAttribute::Claim([name.into()].into());
    let subscript = |start: &str| key.strip_prefix(start)?.strip_suffix(']');
    Some(match key {
        "source.ip" => PolicyAttribute::Ip,
        "source.namespace" => PolicyAttribute::Namespace,
        "source.principal" => PolicyAttribute::Principal,
        "source.serviceAccount" => PolicyAttribute::Account,
        "source.trustDomain" => PolicyAttribute::Domain,
        "remote.ip" => PolicyAttribute::RemoteIp,
        "request.auth.principal" => PolicyAttribute::TokenPrincipal,
        "request.auth.audiences" => claim("aud"),
        "request.auth.presenter" => claim("azp"),
        "destination.ip" => PolicyAttribute::ToIp,
        "destination.port" => PolicyAttribute::Port,
        "connection.sni" => PolicyAttribute::ServerName,
        _ if key.starts_with("request.headers[") => {
            match subscript("request.headers[")?.to_ascii_lowercase().as_str() {
                "host" | ":authority" => PolicyAttribute::Authority,
                ":method" => PolicyAttribute::Method,
                ":path" => PolicyAttribute::PathAndQuery,
                ":scheme" => PolicyAttribute::Scheme,
                name => PolicyAttribute::Header(name.parse().ok()?),
            }
        }
        _ => {
            let keys = subscript("request.auth.claims[")?.split("][");
            let named = keys.map(|key| (!key.is_empty()).then(|| key.into()));
            PolicyAttribute::Claim(named.collect::<Option<_>>()?)
        }
    })
}
