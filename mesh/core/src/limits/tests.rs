use std::{fs, path::Path};

use super::*;

/// Limits that are private constants in other files, as (name on the reference page, file, constant).
const CONSTANTS: [(&str, &str, &str); 36] = [
    ("name-length", "mesh/core/src/names/id.rs", "LABEL_BYTES_MAX"),
    (
        "regex-length",
        "mesh/core/src/rules/matching/pattern.rs",
        "REGEX_CHARS_MAX",
    ),
    (
        "regex-size",
        "mesh/core/src/rules/matching/pattern.rs",
        "REGEX_BYTES_MAX",
    ),
    (
        "route-matches",
        "mesh/core/src/rules/gateway_api/route.rs",
        "MATCHES_MAX",
    ),
    (
        "route-weight",
        "mesh/core/src/rules/istio/virtual_service/destination.rs",
        "WEIGHT_MAX",
    ),
    (
        "retry-attempts",
        "mesh/core/src/rules/routing/routes.rs",
        "ATTEMPTS_MAX",
    ),
    (
        "policy-accounts",
        "mesh/core/src/rules/access/policy.rs",
        "ACCOUNTS_MAX",
    ),
    (
        "delegate-matches",
        "mesh/core/src/route/table/delegate.rs",
        "MERGED_MATCHES_MAX",
    ),
    ("rollout-steps", "mesh/core/src/rules/isthmus/rollout.rs", "STEPS_MAX"),
    (
        "slo-objectives",
        "mesh/core/src/rules/isthmus/open_slo.rs",
        "PROMISES_MAX",
    ),
    ("telemetry-tags", "mesh/core/src/rules/istio/telemetry.rs", "TAGS_MAX"),
    (
        "upgrade-objects-per-region",
        "registry/src/store/catalog/object.rs",
        "UPGRADE_OBJECTS_MAX",
    ),
    (
        "objects-per-region",
        "registry/src/store/catalog/object.rs",
        "OBJECTS_MAX",
    ),
    (
        "object-generations",
        "registry/src/store/catalog/object.rs",
        "GENERATIONS_MAX",
    ),
    (
        "object-history-size",
        "registry/src/store/catalog/query.rs",
        "HISTORY_BYTES_MAX",
    ),
    ("label-length", "registry/src/registration/admit.rs", "TEXT_BYTES_MAX"),
    ("workload-weight", "registry/src/registration/admit.rs", "WEIGHT_MAX"),
    ("token-uses", "registry/src/api/admin/tokens.rs", "USES_MAX"),
    ("token-size", "mesh/src/identity/token.rs", "TOKEN_BYTES_MAX"),
    ("csr-size", "registry/src/api/certificate.rs", "CSR_BYTES_MAX"),
    ("peer-addresses", "registry/src/federation/export.rs", "ADDRESSES_MAX"),
    (
        "drill-reason",
        "registry/src/operations/drill/validate.rs",
        "REASON_CHARS_MAX",
    ),
    ("drill-steps", "mesh/core/src/rules/isthmus/drill.rs", "STEPS_MAX"),
    (
        "running-drills",
        "registry/src/store/catalog/drill_run.rs",
        "RUNNING_DRILLS_MAX",
    ),
    (
        "drill-reports",
        "registry/src/store/catalog/drill_run.rs",
        "DRILL_REPORTS_MAX",
    ),
    ("drill-rows", "registry/src/measurements/counts.rs", "ROWS_MAX"),
    (
        "drill-gauges",
        "registry/src/measurements/drill_traffic.rs",
        "GAUGES_MAX",
    ),
    (
        "measured-drills",
        "registry/src/measurements/drill_traffic.rs",
        "DRILLS_PER_ORIGIN_MAX",
    ),
    (
        "locked-out-machines",
        "registry/src/measurements/lockouts.rs",
        "MACHINES_MAX",
    ),
    (
        "lost-clients",
        "registry/src/registration/lost_clients.rs",
        "CLIENTS_MAX",
    ),
    ("registry-copies", "registry/src/node/history/findings.rs", "COPIES_MAX"),
    (
        "unreadable-reports",
        "registry/src/measurements/traffic/unreadable.rs",
        "PROXIES_MAX",
    ),
    (
        "endpoint-conditions",
        "registry/src/measurements/traffic/recent.rs",
        "CONDITIONS_MAX",
    ),
    (
        "health-incidents",
        "registry/src/operations/health/transitions.rs",
        "INCIDENTS_MAX",
    ),
    ("outcome-pools", "registry/src/store/transient/outcomes.rs", "POOLS_MAX"),
    ("admin-request-size", "mesh/src/net/grpc.rs", "MESSAGE_BYTES_MAX"),
];

fn read_repo_file(path: &str) -> String {
    fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("../..").join(path)).expect(path)
}

/// Parses a limit's value, such as `4,096` or `128 KiB`, from its row on the reference page.
fn find_documented_limit(page: &str, name: &str) -> usize {
    let start = format!("| `{name}` | ");
    let row = page.lines().find_map(|line| line.strip_prefix(&start)).expect(name);
    let mut words = row.split(' ');
    let number: usize = words.next().expect(name).replace(',', "").parse().expect(name);
    match words.next() {
        Some("KiB") => number << 10,
        Some("MiB") => number << 20,
        Some("GiB") => number << 30,
        _ => number,
    }
}

/// Evaluates a constant whose source text is a number, a product or a shift.
fn parse_constant_value(file: &str, name: &str) -> usize {
    let source = read_repo_file(file);
    let (_, rest) = source.split_once(&format!("const {name}: ")).expect(name);
    let expression = rest.split(['=', ';']).nth(1).expect(name);
    let number = |text: &str| text.trim().replace('_', "").parse::<usize>().expect(name);
    match expression.split_once("<<") {
        Some((value, shift)) => number(value) << number(shift),
        None => expression.split('*').map(number).product(),
    }
}

#[test]
fn reference_page_agrees_with_the_constants() {
    let page = read_repo_file("docs/reference/limits.md");
    for limit in [
        OBJECT_SIZE,
        APPLY_OBJECTS,
        APPLY_SIZE,
        REGION_OBJECT_BYTES,
        TENANT_NAMESPACES,
        EXPORT_REGIONS,
        IMPORT_SERVICES,
        SERVICE_PORTS,
        DIRECT_ENDPOINTS,
        REGION_DIRECT_ENDPOINTS,
        PEERS,
        FOREIGN_TRUST_DOMAINS,
        FOREIGN_ROOTS,
        FOREIGN_BUNDLE_SIZE,
        TRUST_BUNDLE_SIZE,
        OIDC_CLAIMS,
        OIDC_FIELD_SIZE,
        OIDC_KEYS_SIZE,
        OIDC_ISSUERS,
        OIDC_BINDINGS,
        RECORDS_PER_KIND,
        ADMIN_ARGUMENTS_SIZE,
        ADMIN_CERTIFICATES_SIZE,
        RECORD_SIZE,
        COMMAND_SIZE,
        UPGRADE_OBJECT_SIZE,
        UPGRADE_RECORD_SIZE,
        UPGRADE_COMMAND_SIZE,
        UPGRADE_SERVICE_PORTS,
    ] {
        assert_eq!(find_documented_limit(&page, limit.name), limit.max, "{}", limit.name);
    }
    assert_eq!(
        find_documented_limit(&page, "admin-response-size"),
        ADMIN_RESPONSE_BYTES_MAX
    );
    for (name, file, known_as) in CONSTANTS {
        assert_eq!(
            find_documented_limit(&page, name),
            parse_constant_value(file, known_as),
            "{name}"
        );
    }
}

#[test]
fn value_at_the_limit_passes_and_the_error_names_the_limit() {
    assert_eq!(check_apply_size(APPLY_OBJECTS_MAX, APPLY_BYTES_MAX), Ok(()));
    assert_eq!(
        check_apply_size(APPLY_OBJECTS_MAX + 1, 0).unwrap_err().to_string(),
        "10001 objects is over the limit `objects-per-apply` of 10000; apply the files in several parts"
    );
    assert_eq!(check_apply_size(1, APPLY_BYTES_MAX + 1).unwrap_err().name, "apply-size");
}

#[test]
fn value_over_the_limit_may_shrink_but_not_grow() {
    assert_eq!(SERVICE_PORTS.check_growth(280, 270), Ok(()));
    assert_eq!(SERVICE_PORTS.check_growth(280, 280), Ok(()));
    assert!(SERVICE_PORTS.check_growth(280, 281).is_err());
}
