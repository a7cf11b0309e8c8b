//! The services that handle personal data, and the regions that may serve them. Deterministic, no I/O.

use std::collections::{BTreeMap, BTreeSet};

use mesh::{
    model::{RegionId, ServiceName, View},
    route::{FailoverPolicies, merge_delegated_rules},
    rules::{RecordSpec, Spec, personal_data},
};
use proto::{
    admin::v1::{ObjectRow, ServiceRow},
    registry::v1::Endpoint,
};
use serde::Serialize;

use crate::{
    cmd::{
        catalog::services::{format_export_targets, format_service_name},
        objects::parse_listed_object_spec,
    },
    render::{TextTable, join_items, non_empty_or},
};

/// Where the requests of this region's clients to one tagged service can go.
#[derive(Debug, Default, Serialize)]
pub(super) struct PersonalDataReport {
    pub(super) service: String,
    /// An external host, or a service that the catalog lacks. The mesh does not decide where it is served.
    outside_mesh: bool,
    /// The tagged Services, workloads and route rules.
    tagged_by: BTreeSet<String>,
    /// The regions that offer the service here, without the excluded ones.
    may_serve: Vec<String>,
    /// The regions that must not serve it, each with the policy that says so.
    excluded: BTreeMap<String, String>,
    /// Whether a FailoverPolicy keeps out a new peer that exports the service.
    excludes_new_regions: bool,
    exported_to: String,
}

/// `objects` has the import policies, which are not part of a view.
pub(super) fn list_tagged_services(
    view: &View,
    objects: &[ObjectRow],
    services: &[(ServiceRow, Vec<Endpoint>)],
) -> Vec<PersonalDataReport> {
    let mut tags = find_tagged_hosts(view);
    let imports = list_import_policies(objects);
    let reports = services.iter().filter_map(|(row, endpoints)| {
        let service = row.service.as_ref()?;
        let name = ServiceName::parse(&format_service_name(service)).ok()?;
        let mut tagged_by = tags.remove(&name.to_string()).unwrap_or_default();
        let labeled = endpoints.iter().filter(|it| is_labeled(it));
        tagged_by.extend(labeled.map(|it| format!("workloads in {}", it.region)));
        if tagged_by.is_empty() {
            return None;
        }
        let failover = FailoverPolicies::for_service(view, &name);
        let not_imported = imports.iter().filter(|(_, accepted)| !accepted.contains(&name));
        let mut excluded: BTreeMap<_, _> = not_imported
            .map(|(peer, _)| (peer.to_string(), format!("ImportPolicy {peer}")))
            .collect();
        let mut may_serve = Vec::new();
        for origin in &service.origins {
            match origin.parse::<RegionId>().ok().and_then(|it| failover.excluded_by(&it)) {
                Some(policy) => drop(excluded.insert(origin.clone(), policy.to_string())),
                None => may_serve.push(origin.clone()),
            }
        }
        may_serve.sort();
        Some(PersonalDataReport {
            service: name.to_string(),
            outside_mesh: false,
            tagged_by,
            may_serve,
            excluded,
            excludes_new_regions: failover.excludes_unlisted_regions(),
            exported_to: row.export.as_ref().map(format_export_targets).unwrap_or_default(),
        })
    });
    let mut reports: Vec<_> = reports.collect();
    reports.extend(tags.into_iter().map(|(service, tagged_by)| PersonalDataReport {
        service,
        outside_mesh: true,
        tagged_by,
        ..PersonalDataReport::default()
    }));
    reports
}

fn is_labeled(endpoint: &Endpoint) -> bool {
    personal_data::is_tagged(endpoint.labels.get(personal_data::KEY).map(String::as_str))
}

/// Maps each host to its tagged Service, and to the tagged rules that are attached to it, or send or mirror requests to it.
fn find_tagged_hosts(view: &View) -> BTreeMap<String, BTreeSet<String>> {
    let mut found: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for parsed in view.objects() {
        if let Spec::Selector(selector) = &parsed.rule
            && selector.has_personal_data
        {
            found
                .entry(selector.service.to_string())
                .or_default()
                .insert("its Service".to_owned());
        }
        let (object, Spec::Routes(routes)) = (&parsed.object, &parsed.rule) else {
            continue;
        };
        let rules = merge_delegated_rules(view, &object.id, routes);
        for rule in rules.iter().filter(|rule| rule.has_personal_data) {
            let hosts = routes.parents.iter().map(|it| &it.host).chain(rule.destination_hosts());
            for host in hosts {
                let tag = format!("{}, {}", object.id, rule.name);
                found.entry(host.to_string()).or_default().insert(tag);
            }
        }
    }
    found
}

fn list_import_policies(objects: &[ObjectRow]) -> Vec<(RegionId, BTreeSet<ServiceName>)> {
    let rows = objects
        .iter()
        .filter(|row| row.name.as_ref().is_some_and(|it| it.kind == "ImportPolicy"));
    let policies = rows.filter_map(|row| match parse_listed_object_spec(row)? {
        Spec::Record(RecordSpec::Import(peer, services)) => Some((peer, services)),
        _ => None,
    });
    policies.collect()
}

pub(super) fn build_table(services: &[PersonalDataReport]) -> TextTable {
    let mut table = TextTable::new("PERSONAL DATA | TAGGED BY | MAY SERVE | EXCLUDED | NEW REGIONS | EXPORTED TO");
    for it in services {
        let tagged_by = join_items(&it.tagged_by, "; ");
        if it.outside_mesh {
            table.add_row(&[&it.service, &tagged_by, &"outside the mesh"]);
            continue;
        }
        let excluded = it.excluded.iter().map(|(region, by)| format!("{region} ({by})"));
        let new_regions = if it.excludes_new_regions {
            "excluded"
        } else {
            "may serve"
        };
        table.add_row(&[
            &it.service,
            &tagged_by,
            &non_empty_or(&it.may_serve.join(", "), "no region"),
            &join_items(excluded, ", "),
            &new_regions,
            &it.exported_to,
        ]);
    }
    table
}
