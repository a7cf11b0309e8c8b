//! Converts intentions. In Consul, the most specific one decides alone. Here, each becomes an ALLOW that leaves out the
//! callers of more specific ones. A selector cannot leave out a service, so where a wildcard destination or the default
//! allows something, a service's own intentions also become a DENY. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use super::{
    callers::{Callers, describe_namesake, describe_wildcard, may_overlap},
    entries::{ConfigEntries, ConfigEntry, is_crd, read_namespace},
    extensions::{ExtensionCheck, find_denying_extensions},
    instances::{ServiceInstances, close_other_ports, find_injected_workload, find_namesakes},
    jwt::require_token,
    permissions::{self, Action, Permission, RULES_MAX},
};
use crate::{
    names::{LabelMap, ROOT_NAMESPACE, ServiceRef, is_root_namespace},
    options::DefaultPolicy,
    output::{Output, match_labels, simplify_rule},
    source::Field,
};

/// In the order in which they are converted: the region's rules depend on those of namespaces, and a service's on both.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Destination {
    Namespace(String),
    Region,
    Service(ServiceRef),
}

struct Intention {
    callers: Callers,
    /// Policy rules without `from`. Each request matches one of the two lists.
    allowed: Vec<Value>,
    /// `None` if there are too many, which matters only if a DENY is needed.
    denied: Option<Vec<Value>>,
}

impl Intention {
    fn is_restrictive(&self) -> bool {
        self.denied.as_ref().is_none_or(|rules| !rules.is_empty())
    }
}

/// The intentions of one destination, by precedence.
struct IntentionList<'a> {
    origin: Field<'a>,
    intentions: Vec<Intention>,
    jwt_rules: Vec<Value>,
    /// Whether the destination names its namespace.
    is_qualified: bool,
}

impl<'a> IntentionList<'a> {
    fn new(origin: &Field<'a>) -> Self {
        Self {
            origin: origin.clone(),
            intentions: Vec::new(),
            jwt_rules: Vec::new(),
            is_qualified: false,
        }
    }

    fn write_grants(&self, namespace: &str, name: &str, selector: &LabelMap, rules: Vec<Value>, output: &mut Output) {
        output.allow(&self.origin, namespace, name, selector, rules);
        if !self.jwt_rules.is_empty() {
            let spec = json!({"selector": match_labels(selector), "jwtRules": self.jwt_rules});
            output.add(&self.origin, "RequestAuthentication", namespace, name, spec);
        }
    }
}

/// Which requests a caller may send.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    All,
    Part,
    Nothing,
}

/// All intentions, with the default.
#[derive(Default)]
pub(super) struct Intentions<'a>(BTreeMap<Destination, IntentionList<'a>>);

impl Intentions<'_> {
    pub(super) fn has_default(&self) -> bool {
        self.0.contains_key(&Destination::Region)
    }

    pub(super) fn names_destination(&self, service: &ServiceRef) -> bool {
        self.0.contains_key(&Destination::Service(service.clone()))
    }

    pub(super) fn principals(&self) -> impl Iterator<Item = &String> {
        self.0
            .values()
            .flat_map(|list| &list.intentions)
            .flat_map(|it| &it.callers.certain)
    }

    /// Decides as the policies would. `principal` may end in a wildcard.
    pub(super) fn decide(&self, service: &ServiceRef, principal: &str) -> Verdict {
        let own = [
            Destination::Service(service.clone()),
            Destination::Namespace(service.namespace.clone()),
        ];
        let own = own.iter().filter_map(|it| Some((self.0.get(it)?, true)));
        let wider = self.0.iter().filter(|(it, _)| !matches!(it, Destination::Service(_)));
        let namesakes = self.0.iter().filter(|(it, list)| {
            !list.is_qualified && matches!(it, Destination::Service(id) if id.name == service.name && id != service)
        });
        let covers = |pattern: &String| {
            pattern == principal || pattern.strip_suffix('*').is_some_and(|it| principal.starts_with(it))
        };
        let lists = namesakes
            .map(|(_, list)| (list, false))
            .chain(own)
            .chain(wider.map(|(it, list)| (list, *it == Destination::Region)));
        for (list, may_allow) in lists {
            for intention in &list.intentions {
                if list_restricted(intention).iter().any(|it| may_overlap(it, principal)) {
                    return if intention.allowed.is_empty() {
                        Verdict::Nothing
                    } else {
                        Verdict::Part
                    };
                } else if may_allow && intention.callers.certain.iter().any(covers) {
                    return Verdict::All;
                }
            }
        }
        Verdict::Nothing
    }
}

pub(super) fn convert<'a>(entries: &ConfigEntries<'a>, output: &mut Output) -> Intentions<'a> {
    let own: Vec<_> = entries.all.iter().filter(|it| it.kind == "serviceintentions").collect();
    let first = own.first().copied().or(entries.all.first()).map(|it| it.body.clone());
    let Some(first) = first.or_else(|| find_injected_workload(entries.input)) else {
        return Intentions::default();
    };
    let unconverted = find_unconverted_extensions(entries);
    let (default, text) = match entries.input.options.default_policy {
        None if own.is_empty() && unconverted.is_empty() => {
            first.note(
                "no access policy is written, because the input has no intentions; add them, or pass --default-policy",
            );
            return Intentions::default();
        }
        None => (
            Action::Deny,
            "calls without an intention are denied in the whole region; if Consul allowed them, pass --default-policy allow",
        ),
        Some(DefaultPolicy::Deny) => (
            Action::Deny,
            "calls without an intention are denied in the whole region",
        ),
        Some(_) => (
            Action::Allow,
            "calls without an intention are allowed only from this region's workloads",
        ),
    };
    first.note(text);
    let mut lists = BTreeMap::new();
    for entry in own {
        let Some((destination, list)) = read_list(entries, entry, default) else {
            output.withhold(
                &entry.body,
                "has an invalid destination, or a field that may restrict access",
            );
            continue;
        };
        if lists.insert(destination, list).is_some() {
            output.withhold(&entry.body, "has the destination of another entry; merge the two");
        }
    }
    let region = lists
        .entry(Destination::Region)
        .or_insert_with(|| IntentionList::new(&first));
    if default == Action::Allow {
        region.intentions.push(Intention {
            callers: Callers::local(),
            allowed: vec![json!({})],
            denied: Some(Vec::new()),
        });
    }
    close_extended_services(unconverted, &mut lists, output);
    write_policies(entries, &lists, output);
    Intentions(lists)
}

fn find_unconverted_extensions<'a>(entries: &ConfigEntries<'a>) -> Vec<(Option<ServiceRef>, Field<'a>)> {
    let mut found = Vec::new();
    for entry in entries.all.iter().filter(|it| it.kind == "servicedefaults") {
        let check = entry.service.as_ref().map(|it| ExtensionCheck::read(entries, it));
        if matches!(check, None | Some(ExtensionCheck::Unconverted)) {
            let first = find_denying_extensions(&entry.body).into_iter().next();
            found.extend(first.map(|it| (entry.service.clone(), it)));
        }
    }
    found
}

/// Denies all calls to a service whose Envoy extension may deny some.
fn close_extended_services<'a>(
    extensions: Vec<(Option<ServiceRef>, Field<'a>)>,
    lists: &mut BTreeMap<Destination, IntentionList<'a>>,
    output: &mut Output,
) {
    for (service, extension) in extensions {
        let Some(service) = service else {
            output.withhold(&extension, "may deny requests to a service that is unknown");
            continue;
        };
        extension.error(format!(
            "may deny requests, so all calls to {service} are denied; replace it with an ExternalAuthorization"
        ));
        let mut list = IntentionList::new(&extension);
        list.intentions.push(Intention {
            callers: Callers::unknown(),
            allowed: Vec::new(),
            denied: Some(vec![json!({})]),
        });
        if let Some(replaced) = lists.insert(Destination::Service(service), list) {
            replaced
                .origin
                .error("allows nothing, because the service has an Envoy extension that is not converted");
        }
    }
}

fn read_list<'a>(
    entries: &ConfigEntries<'_>,
    entry: &ConfigEntry<'a>,
    default: Action,
) -> Option<(Destination, IntentionList<'a>)> {
    let body = &entry.body;
    let target = if is_crd(body) {
        body.get("destination")
    } else {
        body.clone()
    };
    let (name, written) = (target.get("name").required(), read_namespace(&target));
    let own = written.filter(|it| *it != "*").unwrap_or(body.source.namespace());
    let destination = match (name.text()?, written) {
        ("*", Some("*")) => Destination::Region,
        ("*", _) if is_root_namespace(own) => return None,
        ("*", _) => {
            name.note(describe_wildcard(own));
            Destination::Namespace(own.to_owned())
        }
        _ => Destination::Service(
            entries
                .resolve(&name, written, own)
                .filter(|it| !is_root_namespace(&it.namespace))?,
        ),
    };
    // Checked before the sources are read, since an error in one of them only makes that source deny.
    let (sources, jwt) = (body.get("sources").items(), body.get("jwt"));
    body.get("sources").ignore();
    let mut list = IntentionList::new(&name);
    list.is_qualified = written.is_some();
    require_token(entries, &jwt, Vec::new(), &mut list.jwt_rules);
    if !body.is_clean() {
        return None;
    }
    for source in sources {
        let callers = Callers::read(entries, &source, own);
        let permissions = read_permissions(entries, &source, default, &mut list.jwt_rules);
        let permissions = require_token(entries, &jwt, permissions, &mut list.jwt_rules);
        let [allowed, denied] = [Action::Allow, Action::Deny].map(|it| permissions::build_rules(&permissions, it));
        let allowed = allowed.or_else(|| {
            source.fail(format!(
                "needs over {RULES_MAX} rules, so it is not allowed; use fewer permissions"
            ))
        });
        let allowed = allowed.unwrap_or_default();
        list.intentions.push(Intention {
            callers,
            allowed,
            denied,
        });
    }
    list.intentions
        .sort_by_key(|it| (it.callers.wildcards, !it.is_restrictive(), !it.allowed.is_empty()));
    Some((destination, list))
}

/// The last permission matches every request.
fn read_permissions(
    entries: &ConfigEntries<'_>,
    source: &Field<'_>,
    default: Action,
    jwt_rules: &mut Vec<Value>,
) -> Vec<Permission> {
    source.ignore_keys(&[
        "description",
        "precedence",
        "type",
        "legacyID",
        "legacyMeta",
        "legacyCreateTime",
        "legacyUpdateTime",
    ]);
    let (items, action) = (source.get("permissions").items(), source.get("action"));
    source.get("permissions").ignore();
    let last = if items.is_empty() {
        Action::read(&action)
    } else {
        default
    };
    if !items.is_empty() && action.nonzero().is_some() {
        action.error("cannot be combined with permissions");
    }
    if !source.is_clean() {
        return vec![Permission::for_all(Action::Deny)];
    }
    let mut permissions = Vec::new();
    for item in items {
        let mut read = require_token(entries, &item.get("jwt"), vec![Permission::read(&item)], jwt_rules);
        if !item.is_clean() {
            read.retain(|it| it.action == Action::Deny);
        }
        permissions.extend(read);
    }
    permissions.push(Permission::for_all(last));
    permissions
}

fn write_policies(entries: &ConfigEntries<'_>, lists: &BTreeMap<Destination, IntentionList<'_>>, output: &mut Output) {
    let (mut restricted, mut open_namespaces) = (Vec::new(), BTreeSet::new());
    for (destination, list) in lists {
        let (namespace, name, excluded) = match destination {
            Destination::Namespace(namespace) => {
                restricted.extend(list.intentions.iter().flat_map(list_restricted).cloned());
                (namespace.as_str(), "consul.namespace", Vec::new())
            }
            Destination::Region => (ROOT_NAMESPACE, "consul", restricted.clone()),
            Destination::Service(service) => {
                write_service_grants(entries, service, list, output);
                let mut others = find_namesakes(entries, service);
                others.retain(|it| !list.is_qualified && !lists.contains_key(&Destination::Service(it.clone())));
                others.iter().for_each(|it| list.origin.note(describe_namesake(it)));
                for service in others.iter().chain([service]) {
                    if open_namespaces.contains(service.namespace.as_str()) || open_namespaces.contains(ROOT_NAMESPACE)
                    {
                        write_denials(entries, service, list, output);
                    }
                }
                continue;
            }
        };
        let rules = build_allow_rules(&list.intentions, excluded);
        if !rules.is_empty() {
            open_namespaces.insert(namespace);
            list.origin.note("a wildcard or default allows all ports of pods that are not in the input with a Service and a port; add them");
            for service in entries
                .input
                .services
                .iter()
                .filter(|it| !is_root_namespace(&it.id.namespace))
            {
                if [ROOT_NAMESPACE, &service.id.namespace].contains(&namespace) {
                    close_other_ports(entries.input, service, &list.origin, output);
                }
            }
        }
        list.write_grants(namespace, name, &LabelMap::new(), rules, output);
    }
}

fn write_service_grants(
    entries: &ConfigEntries<'_>,
    service: &ServiceRef,
    list: &IntentionList<'_>,
    output: &mut Output,
) {
    let instances = ServiceInstances::find(entries, service);
    if entries.external.contains_key(service) && instances.covering_selectors().is_empty() {
        return;
    }
    for selector in instances.exclusive_selectors(&list.origin) {
        let mut rules = build_allow_rules(&list.intentions, Vec::new());
        if let Some(ports) = instances.ports(&selector) {
            if ports.is_empty() {
                list.origin.error(
                    "allows nothing, because its pods declare no port, or none in common; set connect-service-port",
                );
            }
            set_ports(&mut rules, "ports", &ports);
        } else if !rules.is_empty() {
            list.origin.note(format!(
                "allows all ports of {service}, whereas Consul forwarded to one; add its pods to the input"
            ));
        }
        list.write_grants(&service.namespace, &service.name, &selector, rules, output);
    }
}

/// Sets `ports` or `notPorts` in rules that have at most one operation.
fn set_ports(rules: &mut Vec<Value>, key: &str, ports: &BTreeSet<String>) {
    rules.retain_mut(|rule| {
        let mut to = rule["to"][0].clone();
        to["operation"][key] = json!(ports);
        rule["to"] = json!([to]);
        simplify_rule(rule)
    });
}

/// The callers that a less specific intention must not allow.
fn list_restricted(intention: &Intention) -> &[String] {
    if intention.is_restrictive() {
        &intention.callers.possible
    } else {
        &[]
    }
}

fn build_allow_rules(intentions: &[Intention], mut excluded: Vec<String>) -> Vec<Value> {
    let mut rules = Vec::new();
    for intention in intentions {
        rules.extend(add_callers(&intention.allowed, &intention.callers.certain, &excluded));
        excluded.extend_from_slice(list_restricted(intention));
    }
    rules
}

fn write_denials(entries: &ConfigEntries<'_>, service: &ServiceRef, list: &IntentionList<'_>, output: &mut Output) {
    let (mut rules, mut decided) = (Vec::new(), Vec::new());
    for intention in &list.intentions {
        let Some(denied) = &intention.denied else {
            return output.withhold(
                &list.origin,
                format!("needs over {RULES_MAX} DENY rules for a source; use fewer permissions"),
            );
        };
        rules.extend(add_callers(denied, &intention.callers.possible, &decided));
        decided.extend_from_slice(&intention.callers.certain);
    }
    if rules.is_empty() {
        return;
    }
    let instances = ServiceInstances::find(entries, service);
    let selectors = instances.denying_selectors();
    if selectors.is_empty() && !entries.external.contains_key(service) {
        return output.withhold(
            &list.origin,
            format!("needs a DENY, but its labels are unknown; add a Service {service} with a selector"),
        );
    }
    for selector in &selectors {
        let mut rules = rules.clone();
        set_ports(&mut rules, "notPorts", &instances.foreign_ports(selector));
        let name = format!("{}-deny", service.name);
        output.deny(&list.origin, &service.namespace, &name, selector, &rules);
    }
}

fn add_callers(rules: &[Value], principals: &[String], excluded: &[String]) -> Vec<Value> {
    let principals: Vec<&String> = principals.iter().filter(|it| !excluded.contains(it)).collect();
    let excluded = excluded
        .iter()
        .filter(|other| principals.iter().any(|it| may_overlap(it, other)));
    let excluded: BTreeSet<&String> = excluded.collect();
    let mut rules = rules.to_vec();
    rules.retain_mut(|rule| {
        rule["from"] = json!([{"source": {"principals": principals, "notPrincipals": excluded}}]);
        simplify_rule(rule)
    });
    rules
}
