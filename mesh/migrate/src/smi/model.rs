//! Compares converted TrafficTargets with a model of OSM's authorization.

use proptest::collection::vec;
use regex::Regex;

use super::{SPECS_GROUP, tests::target};
use crate::{
    DefaultPolicy,
    testing::{Call, compare_with_model, convert, deployment, object, pay_service, sample_calls},
};

/// The account and labels of each pod. All are behind one Service, and the last one's labels also select the others.
type ModelPod = (&'static str, &'static str, &'static [(&'static str, &'static str)]);
const PODS: [ModelPod; 3] = [
    ("pay", "app: pay, v: a", &[("app", "pay"), ("v", "a")]),
    ("new", "app: pay, v: b", &[("app", "pay"), ("v", "b")]),
    ("old", "app: pay", &[("app", "pay")]),
];
const CALLERS: [&str; 2] = ["shop", "ops"];
const PATHS: [&str; 8] = [".*", "/a$", "/a.*", "/a/[^/]+$", ".*b$", "/a", "/a/[0-9]", "/a/[1b]"];
const METHODS: [&str; 3] = ["*", "GET", "POST"];
const TCP_PORTS: [&str; 3] = ["", "9090", "8080"];

#[test]
fn targets_allow_no_more_than_osm() {
    let paths = PATHS.map(|path| Regex::new(&format!("^(?:{path})$")).unwrap());
    let matches = vec((0..PATHS.len(), 0..METHODS.len(), proptest::bool::ANY), 0..3);
    let cases = vec((0..PODS.len(), 0..CALLERS.len(), matches, 0..9_usize), 1..3);
    compare_with_model(&cases, |targets| {
        let (mut yaml, mut verdicts) = (pay_service(""), Vec::new());
        for (at, (pod, caller, matches, tcp)) in targets.iter().enumerate() {
            let (name, mut rules) = (format!("t{at}"), Vec::new());
            for (at, (path, method, has_header)) in matches.iter().enumerate() {
                let (path, method, header) = (
                    PATHS[*path],
                    METHODS[*method],
                    if *has_header { "x-key: '1'" } else { "" },
                );
                let spec = format!(
                    "matches: [{{name: unused}}, {{name: m, pathRegex: '{path}', methods: ['{method}'], headers: {{{header}}}}}]"
                );
                yaml += &object(SPECS_GROUP, "HTTPRouteGroup", &format!("{name}-{at}"), &spec);
                rules.push(format!("{{kind: HTTPRouteGroup, name: {name}-{at}, matches: [m]}}"));
            }
            if let Some(port) = TCP_PORTS.get(*tcp) {
                yaml += &object(SPECS_GROUP, "TCPRoute", &name, &format!("matches: {{ports: [{port}]}}"));
                rules.push(format!("{{kind: TCPRoute, name: {name}}}"));
            }
            yaml += &target(&name, CALLERS[*caller], PODS[*pod].0, &rules.join(", "));
        }
        for (at, (account, text, labels)) in PODS.into_iter().enumerate() {
            yaml += &deployment(account, account, &format!("labels: {{{text}}}"));
            for call in sample_calls(labels) {
                let (method, path) = call.request.split_once(' ').unwrap();
                let mut own = targets
                    .iter()
                    .filter(|one| one.0 == at && call.from == format!("{}/web", CALLERS[one.1]));
                verdicts.push(if call.port == 9090 {
                    (
                        Call { request: "", ..call },
                        own.any(|one| matches!(TCP_PORTS.get(one.3).copied(), Some("" | "9090"))),
                    )
                } else {
                    let is_allowed = own.flat_map(|one| &one.2).any(|one| {
                        paths[one.0].is_match(path)
                            && ["*", method].contains(&METHODS[one.1])
                            && !(one.2 && call.headers.is_empty())
                    });
                    (call, is_allowed)
                });
            }
        }
        (convert(&yaml, Some(DefaultPolicy::Deny)), verdicts)
    });
}
