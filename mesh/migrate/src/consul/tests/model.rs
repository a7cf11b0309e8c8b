//! Compares converted intentions with a model of Consul's evaluation, which shares no code with the converter.

use std::collections::BTreeMap;

use proptest::{
    collection::{btree_map, vec},
    prelude::*,
    sample::select,
};
use serde_json::{Value, json};

use super::{build_crd, build_service, external::build_terminated};
use crate::{
    DefaultPolicy,
    testing::{CALL, Call, convert, deployment, yaml},
};

/// A namespace and a service, either of which may be `*`.
type Name = (&'static str, &'static str);
/// A method, a path and the value of `x-role`.
type Request = (&'static str, &'static str, Option<&'static str>);
/// A permission's `http`, and what it means.
type Matcher = (&'static str, fn(Request) -> bool);
/// By destination, and then by the source's region and name.
type Intentions = BTreeMap<Name, BTreeMap<(&'static str, Name), Intention>>;

#[derive(Clone, Debug)]
struct Intention {
    /// Unused if there are permissions.
    allows: bool,
    permissions: Vec<(bool, Matcher)>,
}

const NAMES: [Name; 6] = [
    ("shop", "pay"),
    ("shop", "web"),
    ("blog", "web"),
    ("*", "*"),
    ("shop", "*"),
    ("blog", "*"),
];
const SERVICES: [Name; 4] = [("shop", "pay"), ("shop", "web"), ("blog", "web"), ("wiki", "other")];
const REQUESTS: [Request; 7] = [
    ("GET", "/", None),
    ("GET", "/a", Some("admin")),
    ("POST", "/a", None),
    ("GET", "/a/b", Some("ADMIN")),
    ("POST", "/a/b", Some("admin")),
    ("GET", "/axb", Some("guest")),
    ("PUT", "/c", Some("guest")),
];
/// The number of matchers, at the start, that a policy can express exactly.
const EXACT_MATCHERS: usize = 7;
const MATCHERS: [Matcher; 12] = [
    ("pathExact: /a", |it| it.1 == "/a"),
    ("pathPrefix: /a", |it| it.1.starts_with("/a")),
    ("methods: [GET, PUT]", |it| it.0 != "POST"),
    ("{pathRegex: '/a/.*', methods: [POST]}", |it| {
        it.0 == "POST" && it.1.starts_with("/a/")
    }),
    ("header: [{name: x-role, suffix: min}]", |it| it.2 == Some("admin")),
    ("{methods: [GET], header: [{name: x-role, present: true}]}", |it| {
        it.0 == "GET" && it.2.is_some()
    }),
    ("header: [{name: x-role, present: true, invert: true}]", |it| {
        it.2.is_none()
    }),
    ("pathRegex: /a.b", |it| ["/a/b", "/axb"].contains(&it.1)),
    ("pathRegex: '/(a|c)'", |it| ["/a", "/c"].contains(&it.1)),
    ("header: [{name: x-role, contains: ues}]", |it| it.2 == Some("guest")),
    ("header: [{name: x-role, exact: admin, ignoreCase: true}]", |it| {
        matches!(it.2, Some("admin" | "ADMIN"))
    }),
    ("header: [{name: x-role, exact: admin, invert: true}]", |it| {
        matches!(it.2, Some("guest" | "ADMIN"))
    }),
];

fn generate_intentions(destinations: &[Name], matchers: &[Matcher]) -> BoxedStrategy<Intentions> {
    let permissions = vec((any::<bool>(), select(matchers.to_vec())), 1..4);
    let intention = (any::<bool>(), proptest::option::of(permissions)).prop_map(|(allows, permissions)| Intention {
        allows,
        permissions: permissions.unwrap_or_default(),
    });
    let source = (select(Vec::from(["local", "local", "us"])), select(NAMES.to_vec()));
    btree_map(select(destinations.to_vec()), btree_map(source, intention, 1..5), 1..4).boxed()
}

fn consul_allows(all: &Intentions, default: bool, from: (&str, Name), to: Name, request: Request) -> bool {
    let by_precedence = |name: Name| [name, (name.0, "*"), ("*", "*")];
    for sources in by_precedence(to).iter().filter_map(|name| all.get(name)) {
        for name in by_precedence(from.1) {
            let Some((_, intention)) = sources
                .iter()
                .find(|(source, _)| source.0 == from.0 && source.1 == name)
            else {
                continue;
            };
            if intention.permissions.is_empty() {
                return intention.allows;
            }
            let first = intention.permissions.iter().find(|(_, (_, matches))| matches(request));
            return first.map_or(default, |(allows, _)| *allows);
        }
    }
    default
}

fn write_manifests(all: &Intentions) -> String {
    let action = |allows: bool| if allows { "allow" } else { "deny" };
    let mut text = SERVICES
        .map(|(namespace, name)| build_service(namespace, name))
        .concat();
    for (at, (to, intentions)) in all.iter().enumerate() {
        let mut sources = Vec::new();
        for ((region, from), intention) in intentions {
            let permissions = intention.permissions.iter();
            let permissions: Vec<Value> = permissions
                .map(|(allows, (http, _))| json!({"action": action(*allows), "http": yaml(http)}))
                .collect();
            sources.push(json!({
                "namespace": from.0, "name": from.1, "peer": (*region != "local").then_some(region),
                "action": permissions.is_empty().then_some(action(intention.allows)), "permissions": permissions,
            }));
        }
        let spec = json!({"destination": {"namespace": to.0, "name": to.1}, "sources": sources});
        text.push_str(&build_crd(
            "ServiceIntentions",
            &format!("entry-{at}"),
            &spec.to_string(),
        ));
    }
    text
}

fn compare(all: &Intentions, default: bool, is_exact: bool) {
    let text = write_manifests(all);
    let converted = convert(
        &text,
        Some(if default {
            DefaultPolicy::Allow
        } else {
            DefaultPolicy::Deny
        }),
    );
    let callers = ["local", "us"]
        .map(|region| SERVICES.map(|name| (region, name)))
        .concat();
    for (region, caller) in callers {
        for (to, request) in SERVICES.map(|to| REQUESTS.map(|request| (to, request))).concat() {
            let (from, line) = (
                format!("{region}/{}/{}", caller.0, caller.1),
                format!("{} {}", request.0, request.1),
            );
            let (labels, header) = ([("app", to.1)], request.2.map(|role| ("x-role", role)));
            let call = Call {
                from: &from,
                namespace: to.0,
                labels: &labels,
                request: &line,
                headers: header.as_slice(),
                ..CALL
            };
            let (ours, theirs) = (
                converted.allows(call),
                consul_allows(all, default, (region, caller), to, request),
            );
            assert!(theirs || !ours, "widened: {call:?}\n{text}");
            // The default does not extend to peers.
            if is_exact && (region == "local" || !default) {
                assert_eq!(ours, theirs, "narrowed: {call:?}\n{text}");
            }
        }
    }
}

/// `shop/pay` is behind a terminating gateway, and the other services call it.
fn compare_external(all: &Intentions, default: DefaultPolicy, is_exact: bool) {
    let mut text = write_manifests(all)
        + &build_terminated(
            "{name: pay}",
            "Registration",
            "{address: 192.0.2.1, service: {name: pay, port: 80}}",
        );
    let callers = [&SERVICES[1..], &[("blog", "cart")]].concat();
    for (namespace, name) in &callers {
        text += &deployment(
            &format!("{name}, namespace: {namespace}"),
            name,
            &format!("labels: {{app: {name}}}"),
        );
    }
    let converted = convert(&text, Some(default));
    for caller in callers {
        let ours = converted.route_egress(caller, "pay.shop.external", 80).is_some();
        let theirs = REQUESTS.iter().all(|it| {
            consul_allows(
                all,
                default == DefaultPolicy::Allow,
                ("local", caller),
                SERVICES[0],
                *it,
            )
        });
        let is_reported = converted
            .findings()
            .contains(&format!("cannot be called from {}", caller.0));
        assert!(
            ours == theirs || (theirs && (is_reported || !is_exact)),
            "{caller:?} is allowed: {ours}\n{text}"
        );
    }
}

proptest! {
    #[test]
    fn external_service_never_has_more_callers(
        any in generate_intentions(&NAMES, &MATCHERS),
        expressible in generate_intentions(&NAMES[..4], &MATCHERS[..EXACT_MATCHERS]),
        default in select(vec![DefaultPolicy::Allow, DefaultPolicy::Deny]),
    ) {
        compare_external(&any, default, false);
        compare_external(&expressible, default, true);
    }

    #[test]
    fn intentions_never_allow_more(all in generate_intentions(&NAMES, &MATCHERS), default in any::<bool>()) {
        compare(&all, default, false);
    }

    #[test]
    fn expressible_intentions_allow_the_same(
        all in generate_intentions(&NAMES[..4], &MATCHERS[..EXACT_MATCHERS]),
        default in any::<bool>(),
    ) {
        compare(&all, default, true);
    }
}
