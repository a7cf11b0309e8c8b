//! VirtualService rules for non-HTTP ports: `tls` matches by SNI, and `tcp` matches the rest. Deterministic, no I/O.

use std::sync::Arc;

use super::{destination::read_backends, hosts, matches};
use crate::{
    model::Namespace,
    rules::{MatchScope, RouteAction, RouteMatch, RouteRule, SpecField, StringMatcher, TrafficKind, read_host},
};

/// Parses the `tls` rules. Their SNI hosts must be among the object's `hosts`.
pub(super) fn read_tls_rules(rules: &SpecField<'_>, hosts: &SpecField<'_>, own: &Namespace) -> Vec<Arc<RouteRule>> {
    read_connection_rules(rules, TrafficKind::Tls, own, |rule| {
        let (fields, mut tests) = (rule.get("match").required(), Vec::new());
        for field in fields.items() {
            let (scope, names) = (read_scope(&field, own), field.get("sniHosts").required());
            for name in names.items() {
                hosts::check_sni_in_hosts(&name, hosts, own);
                tests.extend(read_host(&name, own).map(|host| RouteMatch {
                    scope: scope.clone(),
                    host: Some(StringMatcher::host_name(&host)),
                    ..RouteMatch::default()
                }));
            }
        }
        if tests.is_empty() {
            fields.reject("has no server names to match; give it sniHosts");
        }
        tests
    })
}

/// Parses the `tcp` rules.
pub(super) fn read_tcp_rules(rules: &SpecField<'_>, own: &Namespace) -> Vec<Arc<RouteRule>> {
    read_connection_rules(rules, TrafficKind::Tcp, own, |rule| {
        let tests = rule.get("match").items();
        for test in &tests {
            test.warn_keys(
                &["sourceSubnet"],
                "has no effect: clients match from any address; use sourceLabels",
            );
        }
        let tests = tests.iter().map(|field| RouteMatch {
            scope: read_scope(field, own),
            ..RouteMatch::default()
        });
        tests.collect()
    })
}

fn read_scope(field: &SpecField<'_>, own: &Namespace) -> MatchScope {
    let subnets = field.get("destinationSubnets").items();
    MatchScope {
        addresses: subnets.iter().filter_map(SpecField::parse).collect(),
        ..matches::read_match_scope(field, own)
    }
}

fn read_connection_rules(
    rules: &SpecField<'_>,
    traffic: TrafficKind,
    own: &Namespace,
    read_matches: impl Fn(&SpecField<'_>) -> Vec<RouteMatch>,
) -> Vec<Arc<RouteRule>> {
    let read_rule = |(at, rule): (usize, SpecField<'_>)| {
        let (matches, route) = (read_matches(&rule), rule.get("route").required());
        for backend in route.items() {
            let headers = backend.get("headers");
            headers.reject_if_present("is for http: connections have no headers");
        }
        let word = if traffic == TrafficKind::Tls { "tls" } else { "tcp" };
        let action = RouteAction::Send(read_backends(&route, own));
        Arc::new(RouteRule::new(
            traffic,
            format!("{word} rule {}", at + 1),
            matches,
            action,
        ))
    };
    rules.items().into_iter().enumerate().map(read_rule).collect()
}
