//! Converts the tokens and external authorization that an API gateway requires to policies for its Gateway.
//! Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::scope::RequestScope;
use crate::{
    consul::{
        entries::{CONSUL_GROUP, ConfigEntries},
        extensions::{ExtensionCheck, write_provider},
        jwt::{AcceptedTokens, read_accepted_tokens},
        permissions::{Action, Permission, RULES_MAX, build_rules},
    },
    input::peek_items,
    names::{GATEWAY_API, ServiceRef},
    output::{Output, simplify_rule},
    source::{Field, Source},
};

/// What a request must pass.
#[derive(Clone, PartialEq)]
struct Requirement {
    /// One token must be in all of these.
    tokens: Vec<AcceptedTokens>,
    is_checked: bool,
}

#[derive(Clone, Default)]
struct ListenerPolicy {
    enforced: Option<AcceptedTokens>,
    default: Option<AcceptedTokens>,
}

pub(super) struct GatewayAuth<'a> {
    entries: &'a ConfigEntries<'a>,
    pub(super) id: &'a ServiceRef,
    pub(super) gateway: &'a Source,
    check: ExtensionCheck,
    checks_by_default: bool,
    /// By the listener's name.
    policies: BTreeMap<&'a str, ListenerPolicy>,
    jwt_rules: Vec<Value>,
    scopes: Vec<(RequestScope<'a>, Requirement)>,
    is_valid: bool,
}

/// The Gateway that a GatewayPolicy is for.
pub(super) fn read_policy_target(body: &Field<'_>) -> Option<ServiceRef> {
    let target = body.get("targetRef");
    target.ignore_keys(&["group", "kind"]);
    let namespace = target
        .get("namespace")
        .nonempty_text()
        .unwrap_or(body.source.namespace());
    Some(ServiceRef::new(namespace, target.get("name").required().text()?))
}

/// The tokens of a RouteAuthFilter, and whether it turns external authorization on or off.
pub(super) fn read_filter(
    entries: &ConfigEntries<'_>,
    body: &Field<'_>,
    jwt_rules: &mut Vec<Value>,
) -> (Option<AcceptedTokens>, Option<bool>) {
    let tokens = read_accepted_tokens(entries, &body.get("jwt"), jwt_rules);
    let is_checked = body.get("extAuthz").get("enabled").boolean();
    if body.is_clean() {
        (tokens, is_checked)
    } else {
        (Some(Vec::new()), None)
    }
}

impl<'a> GatewayAuth<'a> {
    pub(super) fn read(entries: &'a ConfigEntries<'a>, id: &'a ServiceRef, gateway: &'a Source) -> Self {
        let check = ExtensionCheck::read(entries, id);
        let is_disabled = gateway.annotations().get("consul.hashicorp.com/ext-authz").text() == Some("disabled");
        let mut auth = Self {
            entries,
            id,
            gateway,
            checks_by_default: !is_disabled && !matches!(check, ExtensionCheck::None),
            is_valid: !matches!(check, ExtensionCheck::Unconverted),
            check,
            policies: BTreeMap::new(),
            jwt_rules: Vec::new(),
            scopes: Vec::new(),
        };
        for policy in entries.all.iter().filter(|it| it.kind == "gatewaypolicy") {
            match read_policy_target(&policy.body).filter(|it| entries.api_gateways.contains_key(it)) {
                Some(target) if target == *id => auth.read_policy(&policy.body),
                Some(_) => {}
                // It may be meant for this one.
                None => auth.is_valid = false,
            }
        }
        for listener in auth.listeners(None) {
            let requirement = auth.require(&listener, Vec::new(), auth.checks_by_default);
            auth.scopes.push((RequestScope::for_listener(&listener), requirement));
        }
        auth
    }

    pub(super) fn listeners(&self, name: Option<&str>) -> Vec<Field<'a>> {
        let mut listeners = self.gateway.spec().get("listeners").items();
        listeners.retain(|it| name.is_none_or(|name| it.peek()["name"] == name));
        listeners
    }

    fn read_policy(&mut self, body: &Field<'_>) {
        let [enforced, default] = ["override", "default"]
            .map(|key| read_accepted_tokens(self.entries, &body.get(key).get("jwt"), &mut self.jwt_rules));
        if enforced.is_some() {
            body.get("override")
                .note("applies in addition to the default or a route's filter: one token must satisfy both");
        }
        let (policy, section) = (
            ListenerPolicy { enforced, default },
            body.get("targetRef").get("sectionName"),
        );
        let listeners = self.listeners(section.nonempty_text());
        if listeners.is_empty() {
            section.error("is not a listener of the Gateway");
        }
        for listener in listeners {
            let name = listener.get("name").text().unwrap_or_default();
            if self.policies.insert(name, policy.clone()).is_some() {
                section.error(format!("the listener {name} has another GatewayPolicy; keep one"));
            }
        }
        self.is_valid &= body.is_clean();
    }

    fn require(&self, listener: &Field<'_>, mut tokens: Vec<AcceptedTokens>, is_checked: bool) -> Requirement {
        if let Some(policy) = self.policies.get(listener.get("name").text().unwrap_or_default()) {
            tokens.extend(policy.default.clone().filter(|_| tokens.is_empty()));
            tokens.extend(policy.enforced.clone());
        }
        Requirement { tokens, is_checked }
    }

    /// Returns the `ExternalAuth` filter that the rule needs.
    pub(super) fn add_rule(&mut self, listener: &Field<'a>, rule: &Field<'a>, is_served: bool) -> Option<Value> {
        let (mut tokens, mut is_checked) = (Vec::new(), None);
        let references = peek_items(&rule.peek()["filters"]).iter().map(|it| &it["extensionRef"]);
        for reference in references.filter(|it| it["kind"] == "RouteAuthFilter") {
            let name = reference["name"].as_str().unwrap_or_default();
            let filter = self
                .entries
                .input
                .find(CONSUL_GROUP, "RouteAuthFilter", rule.source.namespace(), name);
            let (accepted, switch) = filter.map_or((Some(Vec::new()), None), |it| {
                read_filter(self.entries, &it.spec(), &mut self.jwt_rules)
            });
            tokens.extend(accepted);
            is_checked = is_checked.max(switch);
        }
        let is_checked = is_checked.unwrap_or(self.checks_by_default);
        if is_checked && matches!(self.check, ExtensionCheck::None) {
            rule.error("enables external authorization, so it is denied; add the gateway's ServiceDefaults");
            tokens.push(Vec::new());
        }
        let requirement = self.require(listener, tokens, is_checked);
        let scopes = RequestScope::for_rule(listener, rule, is_served).into_iter();
        self.scopes.extend(scopes.map(|scope| (scope, requirement.clone())));
        match &self.check {
            ExtensionCheck::Filter(filter) if is_checked => Some(filter.clone()),
            _ => None,
        }
    }

    /// A route that is left out takes its `ExternalAuth` filters along, and other routes would get its requests.
    pub(super) fn lose_route(&mut self) {
        self.is_valid &= !matches!(self.check, ExtensionCheck::Filter(_));
    }

    /// Returns `None` if the Gateway must be left out.
    pub(super) fn write(mut self, output: &mut Output) -> Option<()> {
        let (origin, ServiceRef { namespace, name }) = (self.gateway.spec(), self.id);
        if !self.is_valid {
            return origin
                .fail("is left out, because a GatewayPolicy, Envoy extension or checked route is not converted");
        }
        let (denied, checked) = self.build_policy_rules().or_else(|| {
            origin.fail(format!(
                "is left out, because a check needs over {RULES_MAX} policy rules; match fewer methods"
            ))
        })?;
        let targets = json!([{"group": GATEWAY_API, "kind": "Gateway", "name": name}]);
        let mut add = |kind, suffix: &str, mut spec: Value| {
            spec["targetRefs"] = targets.clone();
            output.add(&origin, kind, namespace, &format!("{name}-{suffix}"), spec);
        };
        // Keeps the Gateway open under a default that denies.
        add(
            "AuthorizationPolicy",
            "ingress",
            json!({"action": "ALLOW", "rules": [{}]}),
        );
        if !self.jwt_rules.is_empty() {
            origin.note("answers 403 instead of 401 if a token is missing or invalid");
            // A route without a requirement may carry the application's own tokens.
            self.jwt_rules
                .iter_mut()
                .for_each(|rule| rule["presence"] = json!("IGNORED"));
            add("RequestAuthentication", "ingress", json!({"jwtRules": self.jwt_rules}));
        }
        if !denied.is_empty() || !matches!(self.check, ExtensionCheck::None) {
            origin.note("has checks that follow its routes, so convert again when you change them; /ab gets those of the prefix /a, but not its route");
        }
        if !denied.is_empty() {
            add(
                "AuthorizationPolicy",
                "ingress-deny",
                json!({"action": "DENY", "rules": denied}),
            );
        }
        if let ExtensionCheck::Provider(provider) = &self.check
            && !checked.is_empty()
        {
            write_provider(
                &origin,
                self.id,
                provider,
                json!({"targetRefs": targets, "rules": checked}),
                output,
            );
        }
        Some(())
    }

    /// The rules of a DENY and of a CUSTOM policy. `None` if there are too many.
    fn build_policy_rules(&self) -> Option<(Vec<Value>, Vec<Value>)> {
        let (mut denied, mut checked) = (Vec::new(), Vec::new());
        for (scope, own) in &self.scopes {
            for accepted in &own.tokens {
                let Some(mut exempt) = self.find_exemptions(scope, |it| it.tokens.contains(accepted)) else {
                    continue;
                };
                exempt.extend(accepted.iter().map(|claims| Permission {
                    action: Action::Allow,
                    conditions: claims.clone(),
                }));
                add_rules(&mut denied, scope, exempt)?;
            }
            if !own.is_checked {
                continue;
            }
            if matches!(self.check, ExtensionCheck::Filter(_)) {
                self.deny_unfiltered(scope, &mut denied)?;
            } else if let Some(exempt) = self.find_exemptions(scope, |it| it.is_checked) {
                add_rules(&mut checked, scope, exempt)?;
            }
        }
        Some((denied, checked))
    }

    /// Denies what Consul checked and no `ExternalAuth` filter sees: TCP, and `/adminx` under the prefix `/admin`.
    fn deny_unfiltered(&self, scope: &RequestScope<'_>, denied: &mut Vec<Value>) -> Option<()> {
        let others = || {
            self.scopes
                .iter()
                .filter(|(other, _)| !other.is_fallback && other.may_overlap(scope))
        };
        if scope.listener["protocol"] == "TCP" {
            scope
                .origin
                .error("is denied, because a mesh service can authorize only HTTP requests");
            add_rules(denied, scope, Vec::new())?;
        } else if others().any(|(other, it)| !it.is_checked && !other.precedes(scope)) {
            let routed = others().map(|(other, _)| other).filter(|other| other.precedes(scope));
            add_rules(
                denied,
                scope,
                routed.chain([scope]).map(RequestScope::exemption).collect(),
            )?;
        }
        Some(())
    }

    /// The requests of `scope` that go to rules without its check. `None` if the listener's check covers it.
    fn find_exemptions(
        &self,
        scope: &RequestScope<'_>,
        has_check: impl Fn(&Requirement) -> bool,
    ) -> Option<Vec<Permission>> {
        let others = self
            .scopes
            .iter()
            .filter(|(other, it)| !has_check(it) && other.may_overlap(scope));
        let (mut exempt, mut is_covered) = (Vec::new(), !scope.is_fallback);
        for (other, _) in others {
            is_covered = false;
            if other.precedes(scope) {
                exempt.push(other.exemption());
            } else if !scope.precedes(other) && !other.is_fallback {
                other.origin.error(format!(
                    "also gets the checks of {} in {}, because a policy cannot tell their requests apart; give them different paths or ports",
                    scope.origin.path,
                    scope.origin.source.name()
                ));
            }
        }
        (!is_covered).then_some(exempt)
    }
}

/// Adds the policy rules for the requests of `scope` that are not `exempt`.
fn add_rules(rules: &mut Vec<Value>, scope: &RequestScope<'_>, mut exempt: Vec<Permission>) -> Option<()> {
    exempt.push(scope.check());
    for mut rule in build_rules(&exempt, Action::Deny)? {
        if simplify_rule(&mut rule) && !rules.contains(&rule) {
            rules.push(rule);
        }
    }
    Some(())
}
