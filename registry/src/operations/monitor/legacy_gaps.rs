//! Reports what connected proxies and peers of earlier releases fail to enforce, for `isthmus doctor`, the log and a
//! metric.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    identity::TrustBundle,
    model::{Namespace, REGION_ROOTS_MAX, RegionId, ResourceKey, Tenant, View},
    rules::{ParsedObject, Spec, access::is_root_namespace},
};
use proto::admin::v1 as pb;
use tracing::warn;

use crate::{
    node::context::NodeContext,
    store::{
        catalog::{CatalogState, WorkloadLease},
        legacy::{
            ClientVersion,
            objects::{LegacyObjectRewrite, rewrite_for_0_2},
            roots::has_root_limit,
            updates::{TENANT_NAMESPACES_MAX, exceeds_legacy_limits},
        },
    },
};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum objects named in one report of unenforced configuration.
const NAMES_MAX: usize = 3;

/// Keeps the metric current and logs when policies are not enforced.
pub(crate) async fn monitor_gaps(context: Arc<NodeContext>) {
    let (mut interval, mut before) = (tokio::time::interval(CHECK_INTERVAL), 0);
    loop {
        interval.tick().await;
        let mut exposed = list_enforcement_gaps(&context);
        exposed.retain(|gap| gap.protects);
        context.metrics.proxies_missing_policies.set(exposed.len() as f64);
        if let Some(first) = exposed.first().filter(|_| exposed.len() > before) {
            warn!(
                proxies = exposed.len(),
                first = first.who,
                what = first.what,
                "old proxies do not enforce policies; upgrade them"
            );
        }
        before = exposed.len();
    }
}

/// The configuration that this node's subscribers and peers of earlier releases fail to enforce.
pub(crate) fn list_enforcement_gaps(context: &NodeContext) -> Vec<pb::EnforcementGap> {
    let (state, view) = (context.replica.state(), context.views.load());
    let unsupported = BTreeMap::new();
    let mut finder = EnforcementGapFinder {
        state: &state,
        view: &view,
        unsupported,
    };
    let mut gaps = Vec::new();
    for subscriber in context.hub.subscribers().list(context.now()) {
        let id = subscriber.name.strip_prefix("proxy/").and_then(|id| id.parse().ok());
        if let Some(hold) = id.and_then(|id| state.workload(&id)) {
            gaps.extend(finder.proxy_gaps(&hold.lease, ClientVersion::detect(&subscriber.version, false)));
        }
        let domains = state.foreign_domains().map(|it| &it.domain.bundle);
        let roots = describe_root_gap(&subscriber.name, &subscriber.version, domains);
        gaps.extend(build_enforcement_gaps(&subscriber.name, [(roots, false)]));
    }
    for peer in state.peers().map(|peer| &peer.record.region) {
        let version = context.federation.status(peer).version;
        gaps.extend(finder.peer_gaps(peer, ClientVersion::detect(&version, false)));
    }
    gaps.extend(list_guardrail_gaps(context, &view));
    gaps
}

/// Older proxies reject the callers whose foreign root they do not get.
fn describe_root_gap<'a>(name: &str, version: &str, bundles: impl Iterator<Item = &'a TrustBundle>) -> Option<String> {
    if !name.contains("proxy/") || !has_root_limit(version) {
        return None;
    }
    let truncated = bundles.filter(|it| it.anchors().len() > REGION_ROOTS_MAX);
    let names = summarize_names(truncated.map(|it| it.trust_domain().to_string()))?;
    Some(format!("trusts only the first {REGION_ROOTS_MAX} roots of {names}"))
}

/// Older proxies read a guardrail as an ordinary policy: namespaces can override it, and a DENY has no exceptions.
fn list_guardrail_gaps(context: &NodeContext, view: &View) -> Vec<pb::EnforcementGap> {
    let guardrails = view.guardrails().map(|it| &**it);
    let (mut denies, others): (Vec<&ParsedObject>, Vec<_>) =
        guardrails.partition(|it| matches!(it.rule, Spec::Policy(_)));
    denies.retain(|it| it.guardrail().is_some_and(|guardrail| !guardrail.exceptions.is_empty()));
    let [denies, others] = [denies, others].map(|list| summarize_names(list.iter().map(format_object_id)));
    let gaps = [
        (
            others.map(|names| format!("lets namespaces override the guardrail {names}")),
            true,
        ),
        (denies.map(|names| format!("ignores the exceptions of {names}")), false),
    ];
    let proxies = context.hub.subscribers().list_ignoring_guardrails().into_iter();
    proxies
        .flat_map(|who| build_enforcement_gaps(&who, gaps.clone()))
        .collect()
}

/// A warning for operators while proxies that do not know guardrails are connected to this node.
pub(crate) fn guardrail_warning(context: &NodeContext) -> Option<String> {
    let names = summarize_names(context.hub.subscribers().list_ignoring_guardrails())?;
    Some(format!(
        "is an ordinary policy for proxies of earlier releases: {names}; upgrade them"
    ))
}

/// A warning for operators while proxies without any support for policies are connected to this node.
pub(crate) fn legacy_proxy_warning(context: &NodeContext) -> Option<String> {
    let names = summarize_proxies_before(context, ClientVersion::V0_2)?;
    Some(format!(
        "proxies of release 0.1.0 enforce no policies: {names}; upgrade them"
    ))
}

/// A warning for operators while proxies of release 0.2.0 or earlier, which ignore FailoverPolicies, are connected to
/// this node. Later releases report the objects that they cannot read.
pub(crate) fn failover_policy_warning(context: &NodeContext) -> Option<String> {
    let names = summarize_proxies_before(context, ClientVersion::Current)?;
    Some(format!(
        "proxies of earlier releases do not enforce a FailoverPolicy: {names}; upgrade them"
    ))
}

/// A warning for operators while proxies that fail closed on a `fallback` are connected to this node.
pub(crate) fn fallback_warning(context: &NodeContext) -> Option<String> {
    let subscribers = context.hub.subscribers().list(context.now());
    describe_fallback_gap(subscribers.iter().map(|it| (&*it.name, &*it.version)))
}

fn describe_fallback_gap<'a>(subscribers: impl Iterator<Item = (&'a str, &'a str)>) -> Option<String> {
    let old = subscribers.filter(|(name, version)| name.contains("proxy/") && matches!(*version, "0.3.0" | "0.4.0"));
    let names = summarize_names(old.map(|(name, _)| name.to_owned()))?;
    Some(format!(
        "proxies before release 0.5.0 read this policy as localOnly and stop failing over: {names}; upgrade them first"
    ))
}

fn summarize_proxies_before(context: &NodeContext, release: ClientVersion) -> Option<String> {
    let mut old = context.hub.subscribers().list(context.now());
    old.retain(|it| it.name.starts_with("proxy/") && ClientVersion::detect(&it.version, false) < release);
    summarize_names(old.into_iter().map(|it| it.name))
}

/// The objects that a release receives modified or not at all.
#[derive(Default)]
struct UnsupportedObjects<'a> {
    /// Withheld security policies, by namespace.
    policies: BTreeMap<&'a Namespace, Vec<&'a ParsedObject>>,
    /// Policies that the release receives in a stricter form, by namespace.
    stricter: BTreeMap<&'a Namespace, Vec<&'a ParsedObject>>,
    /// Withheld routes, destination rules and service entries.
    routing: Vec<&'a ParsedObject>,
    /// FailoverPolicies, which apply to clients in all namespaces.
    failover: Vec<&'a ParsedObject>,
}

impl<'a> UnsupportedObjects<'a> {
    fn new(view: &'a View, release: ClientVersion) -> Self {
        let mut missed = Self::default();
        for parsed in view.objects().map(AsRef::as_ref) {
            let (id, rule) = (&parsed.object.id, &parsed.rule);
            let delivery = match release {
                ClientVersion::V0_1 => LegacyObjectRewrite::Withheld,
                ClientVersion::V0_2 => rewrite_for_0_2(id.kind(), &parsed.object.body),
                ClientVersion::Current => LegacyObjectRewrite::Unchanged,
            };
            let protects = rule.inbound_selector().is_some() || matches!(rule, Spec::Egress(_));
            let routes = rule.routes().is_some() || matches!(rule, Spec::Destinations(_) | Spec::Outside(_));
            match delivery {
                _ if matches!(rule, Spec::Failover(_)) && release < ClientVersion::Current => {
                    missed.failover.push(parsed)
                }
                // Earlier releases store a Sidecar and ignore it.
                _ if matches!(rule, Spec::Sidecar(it) if it.is_registry_only) && release < ClientVersion::Current => {
                    missed.policies.entry(id.namespace()).or_default().push(parsed)
                }
                LegacyObjectRewrite::Withheld if protects => {
                    missed.policies.entry(id.namespace()).or_default().push(parsed)
                }
                LegacyObjectRewrite::Withheld if routes => missed.routing.push(parsed),
                LegacyObjectRewrite::Stricter(_) => missed.stricter.entry(id.namespace()).or_default().push(parsed),
                LegacyObjectRewrite::Withheld | LegacyObjectRewrite::Unchanged | LegacyObjectRewrite::Equivalent(_) => {
                }
            }
        }
        missed
    }
}

struct EnforcementGapFinder<'a> {
    state: &'a CatalogState,
    view: &'a View,
    /// The objects that each earlier release does not support, computed on first use.
    unsupported: BTreeMap<ClientVersion, UnsupportedObjects<'a>>,
}

impl<'a> EnforcementGapFinder<'a> {
    fn unsupported_by(&mut self, release: ClientVersion) -> &UnsupportedObjects<'a> {
        self.unsupported
            .entry(release)
            .or_insert_with(|| UnsupportedObjects::new(self.view, release))
    }

    fn proxy_gaps(&mut self, lease: &WorkloadLease, release: ClientVersion) -> Vec<pb::EnforcementGap> {
        if release == ClientVersion::Current {
            return Vec::new();
        }
        let tenant = self
            .state
            .namespace_tenant(&lease.namespace)
            .filter(|it| has_rate_limit(it));
        let limit = tenant.and_then(|tenant| match release {
            _ if tenant.namespaces.len() > TENANT_NAMESPACES_MAX => {
                Some(format!("does not enforce the limit of tenant {}", tenant.id))
            }
            ClientVersion::V0_1 => Some(format!("enforces the whole limit of tenant {} alone", tenant.id)),
            ClientVersion::V0_2 | ClientVersion::Current => None,
        });
        let missed = self.unsupported_by(release);
        let failover = missed.failover.iter().map(format_object_id);
        let policies = summarize_names(
            list_selecting_policies(&missed.policies, lease)
                .into_iter()
                .chain(failover),
        );
        let stricter = summarize_names(list_selecting_policies(&missed.stricter, lease));
        let routing = summarize_names(missed.routing.iter().map(format_object_id));
        let gaps = [
            (policies.map(|names| format!("does not enforce {names}")), true),
            (stricter.map(|it| format!("denies more than {it} specifies")), false),
            (routing.map(|names| format!("does not apply {names}")), false),
            (limit, false),
        ];
        build_enforcement_gaps(&format!("proxy/{}", lease.id), gaps)
    }

    fn peer_gaps(&mut self, peer: &RegionId, release: ClientVersion) -> Vec<pb::EnforcementGap> {
        if release == ClientVersion::Current {
            return Vec::new();
        }
        let state = self.state;
        let own = || state.tenants().filter(|tenant| Some(&tenant.region) == state.region());
        let large = own().filter(|tenant| exceeds_legacy_limits(&Tenant::clone(tenant).into()));
        let limited = own().filter(|tenant| release == ClientVersion::V0_1 && has_rate_limit(tenant));
        let name = |tenant: &Arc<Tenant>| format!("tenant {}", tenant.id);
        let is_exported = |parsed: &&&ParsedObject| {
            let key = ResourceKey::Object(parsed.object.id.clone());
            state.audience(&key).includes(peer)
        };
        let routing = self.unsupported_by(release).routing.iter().filter(is_exported);
        let gaps = [
            summarize_names(routing.map(format_object_id)).map(|names| format!("does not apply {names}")),
            summarize_names(large.map(name)).map(|names| format!("cannot store {names}")),
            summarize_names(limited.map(name)).map(|names| format!("enforces the whole limit of {names} alone")),
        ];
        build_enforcement_gaps(&format!("region {peer}"), gaps.map(|what| (what, false)))
    }
}

fn has_rate_limit(tenant: &Tenant) -> bool {
    tenant.quota.requests_per_second > 0.0
}

fn format_object_id(parsed: &&ParsedObject) -> String {
    parsed.object.id.to_string()
}

/// The names of the policies that apply to a workload. Inbound policies count only if it serves a service.
fn list_selecting_policies(policies: &BTreeMap<&Namespace, Vec<&ParsedObject>>, lease: &WorkloadLease) -> Vec<String> {
    let applies = |namespace: &Namespace| *namespace == lease.namespace || is_root_namespace(namespace);
    let in_scope = policies.iter().filter(|(namespace, _)| applies(namespace));
    let selects = |parsed: &&&ParsedObject| {
        if let Spec::Sidecar(sidecar) = &parsed.rule {
            let is_own = *parsed.object.id.namespace() == lease.namespace;
            return sidecar.selector.is_empty() || is_own && lease.labels.has_all(&sidecar.selector);
        }
        let selector = parsed.rule.inbound_selector();
        selector.is_none_or(|labels| !lease.services.is_empty() && lease.labels.has_all(labels))
    };
    let policies = in_scope.flat_map(|(_, policies)| policies);
    policies.filter(selects).map(format_object_id).collect()
}

/// Joins the first few names; `None` for an empty list.
fn summarize_names(all: impl IntoIterator<Item = String>) -> Option<String> {
    let mut all = all.into_iter();
    let first = all.by_ref().take(NAMES_MAX).collect::<Vec<_>>().join(", ");
    let rest = if all.next().is_some() { " and more" } else { "" };
    (!first.is_empty()).then(|| first + rest)
}

fn build_enforcement_gaps(
    who: &str,
    gaps: impl IntoIterator<Item = (Option<String>, bool)>,
) -> Vec<pb::EnforcementGap> {
    let entry = |(what, protects): (Option<String>, bool)| {
        Some(pb::EnforcementGap {
            who: who.to_owned(),
            what: what?,
            protects,
        })
    };
    gaps.into_iter().filter_map(entry).collect()
}

#[cfg(test)]
mod tests {
    use mesh::model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Timestamp};
    use serde_json::json;

    use super::*;
    use crate::{identity::authority::external::testing::CompanyCa, store::catalog::testing::parse_region};

    #[test]
    fn fallback_warning_names_only_older_proxies() {
        let subscribers = [("proxy/a", "0.4.0"), ("proxy/b", "0.5.0"), ("gateway/c", "0.4.0")];
        let warning = describe_fallback_gap(subscribers.into_iter()).unwrap();
        assert!(warning.contains(": proxy/a; upgrade"), "{warning}");
        assert_eq!(describe_fallback_gap(subscribers.into_iter().skip(1)), None);
    }

    fn build_view(api: &str, kind: &str, spec: &serde_json::Value) -> View {
        let body =
            json!({"apiVersion": api, "kind": kind, "metadata": {"name": "pay", "namespace": "shop"}, "spec": spec});
        View::default().with_update(CatalogUpdate {
            region: parse_region("eu"),
            held: Cursor::default(),
            full: true,
            upserts: vec![CatalogResource::Object(ConfigObject {
                id: ObjectId::new(kind, "shop".parse().unwrap(), "pay", parse_region("eu")).unwrap(),
                body: body.to_string().into(),
                created_at: Timestamp(0),
                generation: 1,
            })],
            removed: Vec::new(),
            committed_at: None,
        })
    }

    #[test]
    fn earlier_releases_do_not_enforce_registry_only() {
        for (mode, expected) in [("REGISTRY_ONLY", [1, 0]), ("ALLOW_ANY", [0, 0])] {
            let spec = json!({"outboundTrafficPolicy": {"mode": mode}});
            let view = build_view("networking.istio.io/v1", "Sidecar", &spec);
            let releases = [ClientVersion::V0_2, ClientVersion::Current];
            assert_eq!(
                releases.map(|release| UnsupportedObjects::new(&view, release).policies.len()),
                expected
            );
        }
    }

    #[test]
    fn earlier_releases_do_not_enforce_a_failover_policy() {
        let view = build_view("isthmus.dev/v1", "FailoverPolicy", &json!({"localOnly": true}));
        let releases = [ClientVersion::V0_1, ClientVersion::V0_2, ClientVersion::Current];
        let missed = releases.map(|release| UnsupportedObjects::new(&view, release).failover.len());
        assert_eq!(missed, [1, 1, 0]);
    }

    #[test]
    fn older_proxy_that_misses_foreign_roots_is_reported() {
        for (name, version, count, expected) in [
            (
                "proxy/a",
                "0.4.0",
                17,
                Some("trusts only the first 16 roots of spire.test"),
            ),
            ("proxy/a", "0.4.0", 16, None),
            ("proxy/a", "0.5.0", 17, None),
            ("gateway/a", "0.4.0", 17, None),
        ] {
            let roots = vec![CompanyCa::root(|_| ()).der; count];
            let bundles = [TrustBundle::new("spire.test".parse().unwrap(), parse_region("eu"), 1, roots).unwrap()];
            assert_eq!(describe_root_gap(name, version, bundles.iter()).as_deref(), expected);
        }
    }
}
