//! Flattens a service's discovery chain of router, splitters and resolvers into the rules of one VirtualService.
//! Deterministic, no I/O.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::{
    entries::ConfigEntries,
    regions::{read_other_partition, read_regions},
    resolver::read_duration,
};
use crate::{
    input::peek_items,
    matching::{add_header_match, add_query_match, read_attempts, read_string_match},
    names::ServiceRef,
    output::{Output, non_empty},
    source::Field,
};

/// Splits and redirects followed for one rule. Ends loops, and nested splitters that multiply.
const STEPS_MAX: usize = 256;
/// Consul's weights are percentages with two decimals.
const WEIGHT_TOTAL: f64 = 10_000.0;

pub(super) fn convert(entries: &ConfigEntries<'_>, output: &mut Output) {
    let mut services = BTreeMap::new();
    for entry in &entries.all {
        let is_http = match entry.kind.as_str() {
            "servicerouter" | "servicesplitter" => true,
            "serviceresolver" => {
                let keys = ["redirect", "defaultSubset", "requestTimeout"];
                if keys.iter().all(|key| entry.body.get(key).nonzero().is_none()) {
                    continue;
                }
                false
            }
            _ => continue,
        };
        match &entry.service {
            Some(service) => services.entry(service).or_insert((&entry.body, false)).1 |= is_http,
            None => entry.body.ignore(),
        }
    }
    for (service, (origin, is_http)) in services {
        if entries.require_meshed(origin, service).is_none() {
            continue;
        }
        let rules = build_rules(entries, origin, service);
        if let Some(last) = rules.last() {
            let mut destinations = rules.iter().flat_map(|rule| peek_items(&rule["route"]));
            if !destinations.any(|it| it["destination"]["host"] == service.host()) {
                origin.note(format!(
                    "applies only once {service} has workloads; let those of a destination serve it too"
                ));
            }
            let tcp = (!is_http).then(|| json!([{"route": last["route"]}]));
            output.virtual_service(origin, service, json!({"http": rules, "tcp": tcp}));
        }
    }
}

/// The HTTP rules for calls to `service`. The last one takes what the router leaves.
pub(super) fn build_rules(entries: &ConfigEntries<'_>, origin: &Field<'_>, service: &ServiceRef) -> Vec<Value> {
    let walk = || ChainWalk {
        entries,
        start: service.clone(),
        steps: 0,
        has_passed_start: false,
        destinations: Vec::new(),
        timeout: None,
    };
    let router = entries.find("servicerouter", service);
    let routes = router.map(|it| it.body.get("routes").items()).unwrap_or_default();
    let mut rules: Vec<Value> = routes.iter().filter_map(|route| read_route(walk(), route)).collect();
    let last = walk().into_rule(origin, service, None);
    if !rules
        .iter()
        .any(|rule| rule["match"] == json!([{"uri": {"prefix": "/"}}]))
    {
        rules.extend(last);
    }
    rules
}

/// Collects the final destinations of one rule.
struct ChainWalk<'a> {
    entries: &'a ConfigEntries<'a>,
    start: ServiceRef,
    steps: usize,
    /// Whether the way to the current destination leads through the resolver of `start`.
    has_passed_start: bool,
    destinations: Vec<Value>,
    timeout: Option<String>,
}

impl ChainWalk<'_> {
    fn into_rule(mut self, origin: &Field<'_>, service: &ServiceRef, subset: Option<&str>) -> Option<Value> {
        match subset {
            Some(_) => self.resolve(origin, service, subset, 1.0)?,
            None => self.split(origin, service, 1.0)?,
        }
        if let [only] = self.destinations.as_mut_slice() {
            only["weight"] = Value::Null;
        }
        // Envoy's default applied under Consul.
        Some(json!({"route": self.destinations, "timeout": self.timeout.as_deref().unwrap_or("15s")}))
    }

    fn count_step(&mut self, origin: &Field<'_>) -> Option<()> {
        self.steps += 1;
        if self.steps > STEPS_MAX {
            return origin.fail(format!(
                "leads into a loop, or through over {STEPS_MAX} splits and redirects"
            ));
        }
        Some(())
    }

    fn split(&mut self, origin: &Field<'_>, service: &ServiceRef, share: f64) -> Option<()> {
        let entries = self.entries;
        let Some(splitter) = entries.find("servicesplitter", service) else {
            return self.resolve(origin, service, None, share);
        };
        self.count_step(origin)?;
        for split in splitter.body.get("splits").required().items() {
            let share = share * split.get("weight").number().unwrap_or_default() / 100.0;
            let (target, subset) = read_target(entries, &split, service)?;
            let first = self.destinations.len();
            if target == *service || subset.is_some() {
                self.resolve(&split, &target, subset, share)?;
            } else {
                self.split(&split, &target, share)?;
            }
            let Some(headers) = read_headers(&split) else { continue };
            for destination in &mut self.destinations[first..] {
                if !std::mem::replace(&mut destination["headers"], headers.clone()).is_null() {
                    return split.fail("changes headers, and so does the splitter that it leads to; keep one of them");
                }
            }
        }
        Some(())
    }

    fn resolve(&mut self, origin: &Field<'_>, service: &ServiceRef, subset: Option<&str>, share: f64) -> Option<()> {
        self.count_step(origin)?;
        self.has_passed_start |= *service == self.start;
        let (entries, mut subset) = (self.entries, subset);
        if let Some(resolver) = entries.find("serviceresolver", service) {
            let redirect = resolver.body.get("redirect");
            let target = entries.resolve_target(&redirect, service)?;
            let redirected = redirect.get("serviceSubset").nonempty_text();
            let default = resolver.body.get("defaultSubset").nonempty_text();
            self.timeout = self
                .timeout
                .take()
                .or(read_duration(&resolver.body.get("requestTimeout")));
            if target != *service {
                if *service != self.start && read_regions(entries, &redirect).is_some() {
                    return origin
                        .fail("leads to another region, which a route cannot name; use a FailoverPolicy's weights");
                }
                return self.resolve(&redirect, &target, redirected, share);
            }
            subset = redirected.or(subset).or(default);
        }
        entries.require_meshed(origin, service)?;
        if !std::mem::take(&mut self.has_passed_start)
            && let Some(resolver) = entries.find("serviceresolver", &self.start)
            && read_regions(entries, &resolver.body.get("redirect")).is_some()
        {
            origin.error(format!(
                "also goes to the region that {} redirects to; let the callers name {service} instead",
                self.start
            ));
        }
        let weight = ((share * WEIGHT_TOTAL).round() as u64).max(u64::from(share > 0.0));
        self.destinations
            .push(json!({"destination": {"host": service.host(), "subset": subset}, "weight": weight}));
        Some(())
    }
}

fn read_target<'a>(
    entries: &ConfigEntries<'_>,
    field: &Field<'a>,
    own: &ServiceRef,
) -> Option<(ServiceRef, Option<&'a str>)> {
    if read_other_partition(field).is_some() {
        return field.fail("names a partition, which a route cannot; use a FailoverPolicy");
    }
    let subset = field.get("serviceSubset").nonempty_text();
    Some((entries.resolve_target(field, own)?, subset))
}

fn read_route(walk: ChainWalk<'_>, route: &Field<'_>) -> Option<Value> {
    let (matches, destination) = (read_matches(&route.get("match").get("http")), route.get("destination"));
    let (service, subset) = read_target(walk.entries, &destination, &walk.start)?;
    let mut rule = walk.into_rule(&destination, &service, subset)?;
    rule["match"] = json!(matches);
    rule["headers"] = json!(read_headers(&destination));
    rule["retries"] = json!(read_retries(&destination));
    if let Some(prefix) = destination.get("prefixRewrite").nonempty_text() {
        rule["rewrite"] = json!({"uri": prefix});
    }
    if let Some(timeout) = read_duration(&destination.get("requestTimeout")) {
        rule["timeout"] = json!(timeout);
    }
    destination
        .get("idleTimeout")
        .note_if_nonzero("is left out: a route has no idle timeout");
    route.get("match").is_clean().then_some(rule)
}

fn read_matches(http: &Field<'_>) -> Vec<Value> {
    let mut conditions = json!({"uri": {"prefix": "/"}});
    for (key, kind) in [("pathExact", "exact"), ("pathPrefix", "prefix"), ("pathRegex", "regex")] {
        if let Some(text) = http.get(key).nonempty_text() {
            conditions["uri"] = json!({kind: text});
        }
    }
    if http.get("caseInsensitive").is_true() {
        conditions["ignoreUriCase"] = json!(true);
    }
    for header in http.get("header").items() {
        header.get("present").ignore();
        add_header_match(&mut conditions, &header, read_string_match(&header));
    }
    for parameter in http.get("queryParam").items() {
        parameter.get("present").ignore();
        add_query_match(&mut conditions, &parameter, read_string_match(&parameter));
    }
    let mut matches = Vec::new();
    for method in http.get("methods").texts() {
        conditions["method"] = json!({"exact": method.to_uppercase()});
        matches.push(conditions.clone());
    }
    non_empty(matches).unwrap_or_else(|| vec![conditions])
}

fn read_retries(destination: &Field<'_>) -> Option<Value> {
    let mut conditions: Vec<String> = destination
        .get("retryOn")
        .texts()
        .into_iter()
        .map(str::to_owned)
        .collect();
    if destination.get("retryOnConnectFailure").is_true() {
        conditions.push("connect-failure".to_owned());
    }
    let codes = destination.get("retryOnStatusCodes").items();
    conditions.extend(codes.iter().filter_map(|code| Some(code.integer()?.to_string())));
    let attempts = read_attempts(&destination.get("numRetries")).unwrap_or_default().max(1);
    // Without a condition, Envoy retried nothing.
    non_empty(conditions).map(|conditions| json!({"attempts": attempts, "retryOn": conditions.join(",")}))
}

fn read_headers(parent: &Field<'_>) -> Option<Value> {
    let mut headers = Value::Null;
    for (key, direction) in [("requestHeaders", "request"), ("responseHeaders", "response")] {
        for operation in ["add", "set", "remove"] {
            if let Some(field) = parent.get(key).get(operation).present() {
                headers[direction][operation] = field.raw().clone();
            }
        }
    }
    (!headers.is_null()).then_some(headers)
}
