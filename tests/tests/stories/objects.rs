//! Rules come in by files, all or nothing: what was refused is told with its line, what was changed can be looked at and taken back.

use std::{fs, path::PathBuf};

use tests::{Plan, Region, World, isthmus};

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

fn routes(new: u32) -> String {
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

/// An operator with a folder of files.
struct Desk<'a> {
    region: &'a Region,
    folder: PathBuf,
}

impl Desk<'_> {
    fn write(&self, name: &str, text: &str) -> String {
        let path = self.folder.join(name);
        fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    /// Runs a command, which must end with `code`; gives what it printed.
    fn run(&self, code: i32, arguments: &[&str]) -> String {
        let connection = self.region.connection(0);
        let output = isthmus(arguments.iter().copied().chain(connection.iter().map(String::as_str)));
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        assert_eq!(output.status.code(), Some(code), "isthmus {arguments:?}:\n{text}");
        text
    }
}

fn assert_has(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_is_taken_whole_or_not_at_all_and_each_change_can_be_taken_back() {
    let world = World::registry("west", 1).await;
    let _pay = world.west().workload(Plan::http("pay-1")).await;
    let desk = Desk {
        region: world.west(),
        folder: world.dir().to_owned(),
    };

    let file = desk.write("pay.yaml", &(SUBSETS.to_owned() + &routes(10)));
    let tried = desk.run(0, &["apply", "-f", &file, "--dry-run"]);
    assert_has(
        &tried,
        &[
            "VirtualService shop/pay created (dry run)",
            "requests to pay.shop:80 from namespace shop",
        ],
    );
    assert_has(
        &tried,
        &["- all requests → all endpoints", "→ 90 % pay.shop v1, 10 % pay.shop v2"],
    );
    assert_has(&desk.run(0, &["get"]), &["no objects"]);
    let made = desk.run(0, &["apply", "-f", &file]);
    assert_eq!(
        made,
        "DestinationRule shop/pay created\nVirtualService shop/pay created\n"
    );
    let again = desk.run(0, &["apply", "-f", &file]);
    assert_eq!(
        again,
        "DestinationRule shop/pay unchanged\nVirtualService shop/pay unchanged\n"
    );

    // Three faults in one file: all are told, each with its line, and what was right beside them is not taken either.
    let bad = routes(50).replace("x-test: {exact: \"yes\"}", "x-test: {exact: yes, prefix: y}")
        + "    timeout: 3\n    retires: {}\n";
    let bad = desk.write("bad.yaml", &(SUBSETS.replace("v2}", "v3}") + &bad));
    let refused = desk.run(4, &["apply", "-f", &bad]);
    assert_has(
        &refused,
        &[&format!(
            "{bad}:16: spec.http[0].match[0].headers.x-test: has more than one of exact"
        )],
    );
    assert_has(&refused, &[&format!("{bad}:21: spec.http[1].timeout: has no unit")]);
    assert_has(
        &refused,
        &[&format!(
            "{bad}:22: spec.http[1].retires: unknown field; did you mean retries?"
        )],
    );
    assert_has(&refused, &["3 faults; nothing was changed"]);
    assert_eq!(desk.run(0, &["apply", "-f", &file]), again);

    let half = desk.write("half.yaml", &routes(50));
    assert_has(
        &desk.run(0, &["diff", "-f", &half]),
        &["\n-          weight: 90\n+          weight: 50\n"],
    );
    assert_eq!(
        desk.run(0, &["apply", "-f", &half]),
        "VirtualService shop/pay changed\n"
    );
    let past = desk.run(0, &["history", "vs", "shop/pay"]);
    assert_has(&past, &["created", "spec.http[1].route[0].weight: 90 → 50", "operator"]);

    let why = ["why", "west", "pay.shop", "--path", "/pay"];
    assert_has(
        &desk.run(0, &why),
        &["VirtualService shop/pay, rule 2\n50 % pay.shop v1, 50 % pay.shop v2"],
    );
    assert_has(
        &desk.run(0, &[&why[..], &["-H", "x-test:yes"]].concat()),
        &[
            "VirtualService shop/pay, rule 1\npay.shop v2",
            "no endpoint of pay.shop has the labels of subset v2",
        ],
    );

    assert_eq!(
        desk.run(0, &["rollback", "vs", "pay", "-n", "shop"]),
        "VirtualService shop/pay changed\n"
    );
    assert_has(
        &desk.run(0, &["get", "vs", "shop/pay", "-o", "yaml"]),
        &["kind: VirtualService\n", "weight: 90\n"],
    );
    assert_eq!(
        desk.run(0, &["delete", "vs", "shop/pay"]),
        "VirtualService shop/pay removed\n"
    );
    assert_has(&desk.run(3, &["delete", "vs", "shop/pay"]), &["\"shop/pay\" not found"]);
    assert_has(
        &desk.run(3, &["get", "vs", "shop/pay"]),
        &["VirtualService shop/pay is not known here"],
    );
    assert_eq!(
        desk.run(0, &["rollback", "vs", "shop/pay"]),
        "VirtualService shop/pay created\n"
    );
    let gone = desk.run(0, &["delete", "-f", &file]);
    assert_eq!(
        gone,
        "DestinationRule shop/pay removed\nVirtualService shop/pay removed\n"
    );
    assert_has(
        &desk.run(0, &["delete", "-f", &file]),
        &["VirtualService shop/pay absent"],
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_exists_by_command_is_an_object_too() {
    let world = World::registries([("west", 1), ("east", 1)]).await;
    let _pay = world.west().workload(Plan::http("pay-1")).await;
    let desk = Desk {
        region: world.west(),
        folder: world.dir().to_owned(),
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
    let file = desk.write("region.yaml", objects);
    let made = "Tenant acme created\nServiceExport shop/pay created\nImportPolicy east created\n";
    assert_eq!(desk.run(0, &["apply", "-f", &file]), made);
    assert_eq!(
        desk.run(0, &["apply", "-f", &file]),
        made.replace("created", "unchanged")
    );
    assert_has(&desk.run(0, &["tenants"]), &["acme", "100"]);
    assert_has(&desk.run(0, &["exports"]), &["pay.shop  east"]);

    // One truth: a command changes the object.
    desk.run(0, &["export", "pay.shop", "--to", "all"]);
    assert_has(
        &desk.run(0, &["get", "serviceexport", "shop/pay", "-o", "yaml"]),
        &["spec: {}"],
    );
    assert_has(
        &desk.run(0, &["apply", "-f", &file]),
        &["ServiceExport shop/pay changed"],
    );
    assert_has(&desk.run(0, &["exports"]), &["pay.shop  east"]);

    // Whom workloads may be sent to is for administrators.
    let operate = desk.folder.join("grace");
    desk.run(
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
        &desk.region.addresses()[0],
        "--credentials",
        operate.to_str().unwrap(),
    ];
    let refused = isthmus(["delete", "-f", &file].iter().chain(&grace));
    assert_eq!(refused.status.code(), Some(4));
    assert_has(
        &String::from_utf8(refused.stdout).unwrap(),
        &["needs the role administer"],
    );

    assert_eq!(
        desk.run(0, &["delete", "-f", &file]),
        made.replace("created", "removed")
    );
    assert_has(&desk.run(0, &["tenants"]), &["no tenants"]);
    assert_has(&desk.run(0, &["exports"]), &["no exports"]);
}
