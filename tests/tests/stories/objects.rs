//! Objects are applied from files atomically. Errors are reported with their line, and changes can be inspected and
//! rolled back.

use std::{fs, path::PathBuf};

use tests::{InProcessRegion, TestFederation, TestSidecarSpec, run_isthmus};

const SUBSETS: &str = "\
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: pay, namespace: shop}
spec:
  host: pay
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
";

fn render_routes_yaml(new: u32) -> String {
    format!(
        "---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {{name: pay, namespace: shop}}
spec:
  hosts: [pay]
  http:
  - match: [{{headers: {{x-test: {{exact: \"yes\"}}}}}}]
    route: [{{destination: {{host: pay, subset: v2}}}}]
  - route:
    - {{destination: {{host: pay, subset: v1}}, weight: {old}}}
    - {{destination: {{host: pay, subset: v2}}, weight: {new}}}
",
        old = 100 - new
    )
}

/// Runs the CLI against a region, with a directory for YAML files.
struct ConfigObjectCli<'a> {
    region: &'a InProcessRegion,
    dir: PathBuf,
}

impl ConfigObjectCli<'_> {
    fn write_file(&self, name: &str, text: &str) -> String {
        let path = self.dir.join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Runs a command, asserts that it exits with `code`, and returns its output.
    fn run(&self, code: i32, arguments: &[&str]) -> String {
        let connection = self.region.cli_flags(0);
        let output = run_isthmus(arguments.iter().copied().chain(connection.iter().map(String::as_str)));
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "isthmus {arguments:?}:\n{text}");
        text
    }
}

fn assert_output_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn temporary_changes_are_undone() {
    let world = TestFederation::start_registry("west", 1).await;
    let cli = ConfigObjectCli {
        region: world.west_region(),
        dir: world.dir().to_owned(),
    };
    let tenant = |name: &str, rate: u32| {
        let spec = format!("{{namespaces: [{name}], requestsPerSecond: {rate}}}");
        format!("---\napiVersion: isthmus.dev/v1\nkind: Tenant\nmetadata: {{name: {name}}}\nspec: {spec}\n")
    };
    let apply = |text: String, flags: &[&str]| {
        let file = cli.write_file("objects.yaml", &text);
        cli.run(0, &[&["apply", "-f", &file], flags].concat())
    };
    apply(SUBSETS.to_owned() + &tenant("acme", 111), &[]);
    apply(tenant("acme", 222) + &tenant("kept", 444), &["--for", "1h"]);
    apply(tenant("kept", 444), &[]);
    let temporary = SUBSETS.replace("v2}}", "v3}}") + &render_routes_yaml(10) + &tenant("acme", 333);
    assert_output_contains(
        &apply(temporary, &["--for", "4s"]),
        &["VirtualService shop/pay created"],
    );

    let is_over = async || cli.run(0, &["get", "expiry"]).contains("no objects");
    tests::eventually("all changes have expired", is_over).await;
    let stored = cli.run(0, &["get", "-o", "yaml"]);
    assert_output_contains(&stored, &["111", "444", "version: v2"]);
    assert!(
        !stored.contains("VirtualService") && !stored.contains("expires-at"),
        "{stored}"
    );

    let annotated = "{name: acme, annotations: {isthmus.dev/expires-at: '2020-01-01T00:00:00Z'}}";
    let expired = apply(tenant("acme", 555).replace("{name: acme}", annotated), &[]);
    assert_output_contains(&expired, &["skipped", "has passed"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn apply_is_atomic_and_changes_can_be_rolled_back() {
    let world = TestFederation::start_registry("west", 1).await;
    let _pay = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let cli = ConfigObjectCli {
        region: world.west_region(),
        dir: world.dir().to_owned(),
    };

    let file = cli.write_file("pay.yaml", &(SUBSETS.to_owned() + &render_routes_yaml(10)));
    let tried = cli.run(0, &["apply", "-f", &file, "--dry-run"]);
    assert_output_contains(
        &tried,
        &[
            "VirtualService shop/pay created (dry run)",
            "requests to pay.shop:80 from namespace shop",
        ],
    );
    assert_output_contains(
        &tried,
        &["- all requests → all endpoints", "→ 90 % pay.shop v1, 10 % pay.shop v2"],
    );
    assert_output_contains(&cli.run(0, &["get"]), &["no objects"]);
    let made = cli.run(0, &["apply", "-f", &file]);
    assert_output_contains(&made, &["pay.shop v2 has no endpoints"]);
    assert_eq!(
        strip_warnings(&made),
        "DestinationRule shop/pay created\nVirtualService shop/pay created\n"
    );
    let again = cli.run(0, &["apply", "-f", &file]);
    assert_eq!(
        strip_warnings(&again),
        "DestinationRule shop/pay unchanged\nVirtualService shop/pay unchanged\n"
    );

    // Three errors in one file: each is reported with its line, and the valid object is not applied either.
    let bad = render_routes_yaml(50).replace("x-test: {exact: \"yes\"}", "x-test: {exact: yes, prefix: y}")
        + "    timeout: 3\n    retires: {}\n";
    let bad = cli.write_file("bad.yaml", &(SUBSETS.replace("v2}", "v3}") + &bad));
    let refused = cli.run(4, &["apply", "-f", &bad]);
    assert_output_contains(
        &refused,
        &[&format!(
            "{bad}:16: spec.http[0].match[0].headers.x-test: has more than one of exact"
        )],
    );
    assert_output_contains(&refused, &[&format!("{bad}:21: spec.http[1].timeout: has no unit")]);
    assert_output_contains(
        &refused,
        &[&format!(
            "{bad}:22: spec.http[1].retires: unknown field; did you mean retries?"
        )],
    );
    assert_output_contains(&refused, &["3 faults; nothing was changed"]);
    assert_eq!(cli.run(0, &["apply", "-f", &file]), again);

    let half = cli.write_file("half.yaml", &render_routes_yaml(50));
    assert_output_contains(
        &cli.run(0, &["diff", "-f", &half]),
        &["\n-          weight: 90\n+          weight: 50\n"],
    );
    assert_eq!(
        strip_warnings(&cli.run(0, &["apply", "-f", &half])),
        "VirtualService shop/pay changed\n"
    );
    let past = cli.run(0, &["history", "vs", "shop/pay"]);
    assert_output_contains(&past, &["created", "spec.http[1].route[0].weight: 90 → 50", "operator"]);

    let why = ["why", "west", "pay.shop", "--path", "/pay"];
    assert_output_contains(
        &cli.run(0, &why),
        &["VirtualService shop/pay, rule 2\n50 % pay.shop v1, 50 % pay.shop v2"],
    );
    assert_output_contains(
        &cli.run(0, &[&why[..], &["-H", "x-test:yes"]].concat()),
        &[
            "VirtualService shop/pay, rule 1\npay.shop v2",
            "no endpoint of pay.shop has the labels of subset v2",
        ],
    );

    assert_eq!(
        strip_warnings(&cli.run(0, &["rollback", "vs", "pay", "-n", "shop"])),
        "VirtualService shop/pay changed\n"
    );
    assert_output_contains(
        &cli.run(0, &["get", "vs", "shop/pay", "-o", "yaml"]),
        &["kind: VirtualService\n", "weight: 90\n"],
    );
    assert_eq!(
        cli.run(0, &["delete", "vs", "shop/pay"]),
        "VirtualService shop/pay removed\n"
    );
    assert_output_contains(&cli.run(3, &["delete", "vs", "shop/pay"]), &["\"shop/pay\" not found"]);
    assert_output_contains(
        &cli.run(3, &["get", "vs", "shop/pay"]),
        &["VirtualService shop/pay not found in this region"],
    );
    assert_eq!(
        strip_warnings(&cli.run(0, &["rollback", "vs", "shop/pay"])),
        "VirtualService shop/pay created\n"
    );
    let gone = cli.run(0, &["delete", "-f", &file]);
    assert_eq!(
        gone,
        "DestinationRule shop/pay removed\nVirtualService shop/pay removed\n"
    );
    assert_output_contains(
        &cli.run(0, &["delete", "-f", &file]),
        &["VirtualService shop/pay absent"],
    );
}

fn strip_warnings(output: &str) -> String {
    output
        .split_inclusive('\n')
        .filter(|line| !line.contains("warning: "))
        .collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tenants_exports_and_imports_can_be_managed_as_config_objects() {
    let world = TestFederation::start_registries([("west", 1), ("east", 1)]).await;
    let _pay = world
        .west_region()
        .start_workload(TestSidecarSpec::http_server("pay-1"))
        .await;
    let cli = ConfigObjectCli {
        region: world.west_region(),
        dir: world.dir().to_owned(),
    };
    let objects = "\
apiVersion: isthmus.dev/v1
kind: Tenant
metadata: {name: acme}
spec: {namespaces: [shop], requestsPerSecond: 100}
---
apiVersion: isthmus.dev/v1
kind: ServiceExport
metadata: {name: pay, namespace: shop}
spec: {to: [east]}
---
apiVersion: isthmus.dev/v1
kind: ImportPolicy
metadata: {name: east}
spec: {services: [tea.shop]}
";
    let file = cli.write_file("region.yaml", objects);
    let made = "Tenant acme created\nServiceExport shop/pay created\nImportPolicy east created\n";
    assert_eq!(cli.run(0, &["apply", "-f", &file]), made);
    assert_eq!(
        cli.run(0, &["apply", "-f", &file]),
        made.replace("created", "unchanged")
    );
    assert_output_contains(&cli.run(0, &["tenants"]), &["acme", "100"]);
    assert_output_contains(&cli.run(0, &["exports"]), &["pay.shop  east"]);

    // CLI commands such as `export` and the configuration objects change the same state.
    cli.run(0, &["export", "pay.shop", "--to", "all"]);
    assert_output_contains(
        &cli.run(0, &["get", "serviceexport", "shop/pay", "-o", "yaml"]),
        &["spec: {}"],
    );
    assert_output_contains(
        &cli.run(0, &["apply", "-f", &file]),
        &["ServiceExport shop/pay changed"],
    );
    assert_output_contains(&cli.run(0, &["exports"]), &["pay.shop  east"]);

    // Changing an import policy requires the `administer` role.
    let operate = cli.dir.join("grace");
    cli.run(
        0,
        &[
            "operators",
            "add",
            "grace",
            "--role",
            "operate",
            "--to",
            operate.to_str().unwrap(),
        ],
    );
    let grace = [
        "--registry",
        &cli.region.api_addresses()[0],
        "--credentials",
        operate.to_str().unwrap(),
    ];
    let refused = run_isthmus(["delete", "-f", &file].iter().chain(&grace));
    assert_eq!(refused.status.code(), Some(4));
    assert_output_contains(
        &String::from_utf8(refused.stdout).unwrap(),
        &["needs the role administer"],
    );

    assert_eq!(cli.run(0, &["delete", "-f", &file]), made.replace("created", "removed"));
    assert_output_contains(&cli.run(0, &["tenants"]), &["no tenants"]);
    assert_output_contains(&cli.run(0, &["exports"]), &["no exports"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn objects_can_be_listed_and_described_as_with_kubectl() {
    let world = TestFederation::start_registry("west", 1).await;
    let cli = ConfigObjectCli {
        region: world.west_region(),
        dir: world.dir().to_owned(),
    };
    for weight in [10, 50] {
        cli.run(
            0,
            &["apply", "-f", &cli.write_file("pay.yaml", &render_routes_yaml(weight))],
        );
    }
    assert_output_contains(&cli.run(0, &["get", "vs", "-n", "other", "-A"]), &["shop/pay"]);
    assert_eq!(cli.run(0, &["rollout", "list", "-o", "json"]), "[]\n");

    let describe = ["describe", "vs", "pay", "-n", "shop"];
    assert_output_contains(
        &cli.run(0, &describe),
        &[
            "Name:    VirtualService shop/pay\nRegion:  west\nStatus:  accepted\n",
            "weight: 50\n",
            "Lint warnings:\n  spec.http[0].route[0].destination: ",
            "spec.http[1].route[0].weight: 90 → 50",
        ],
    );
    cli.run(0, &["apply", "-f", &cli.write_file("subsets.yaml", SUBSETS)]);
    assert_output_contains(&cli.run(0, &describe), &["Lint warnings:\n  <none>\n"]);

    cli.run(0, &["tenants", "set", "acme", "--namespaces", "shop"]);
    assert_output_contains(&cli.run(0, &["describe", "tenant", "acme"]), &["History:\n  <none>\n"]);
    assert_output_contains(
        &cli.run(3, &["describe", "vs", "shop/tea"]),
        &[
            "VirtualService shop/tea not found",
            "next: isthmus --registry ",
            " --credentials ",
            " get VirtualService\n",
        ],
    );
}
