//! The foreign trust domains that may call each service. Deterministic, no I/O.

use proto::admin::v1::TrustDomainStatus;

use super::report::{EVERYBODY, PolicyRuleRow, ServiceAccessReport};
use crate::render::TextTable;

/// Skips the services that run only in peers, which do not inherit the trust.
pub(super) fn add_to_services(services: &mut [ServiceAccessReport], domains: &[TrustDomainStatus]) {
    for service in services.iter_mut().filter(|it| it.mtls.is_some()) {
        let default_allow = service.callers.iter().find(|row| row.who == EVERYBODY).cloned();
        for domain in domains.iter().filter(|it| it.may_call.contains(&service.name)) {
            service.foreign_trust_domains.push(domain.name.clone());
            service.callers.extend(default_allow.clone().map(|row| PolicyRuleRow {
                who: format!("everybody of the trust domain {}", domain.name),
                ..row
            }));
        }
    }
}

pub(super) fn build_table(services: &[ServiceAccessReport]) -> TextTable {
    let mut table = TextTable::new("SERVICE | FOREIGN TRUST DOMAINS THAT MAY CONNECT");
    for service in services.iter().filter(|it| !it.foreign_trust_domains.is_empty()) {
        table.add_row(&[&service.name, &service.foreign_trust_domains.join(", ")]);
    }
    table
}
