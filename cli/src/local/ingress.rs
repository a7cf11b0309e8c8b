//! `isthmus ingress` in a region of `isthmus up`: finds the Gateway, obtains its identity with the operator's
//! credentials and chooses ports that this user may bind.

use std::{
    fs,
    future::pending,
    io::ErrorKind,
    net::{IpAddr, TcpListener},
};

use admin_client::join_token;
use mesh::{
    edge::{GATEWAY_CLASS, NamespacedName},
    model::ServiceAccount,
};
use proto::admin::v1::ObjectRow;
use serde_json::Value;

use super::workload::{LocalWorkload, connect_local_region, create_work_dir, parse_account};
use crate::{
    args::{ConfigSource, GlobalOptions, IngressArgs},
    cmd::objects::{fetch_objects, select_objects},
    connect::RegistryAdminClient,
    daemon::{
        self,
        ingress::{load_ingress_config, start_with_secrets},
    },
    failure::{CliError, CliResult, OrFail},
    regions::{LocalRegion, LocalRegions},
    render::{join_items, print_stderr},
};

/// The account with `--label` and without `--account`: that of Istio's own ingress.
const ISTIO_ACCOUNT: &str = "istio-system/istio-ingressgateway";
/// Moves 80 and 443 to 8080 and 8443.
const UNPRIVILEGED_PORT_OFFSET: u16 = 8000;

/// Runs an ingress until shutdown.
pub(crate) async fn run(global: &GlobalOptions, args: &IngressArgs) -> CliResult {
    if global.context.is_some() {
        let failure = CliError::usage("--context does not apply: in a cluster, each Gateway gets its own pods");
        return Err(failure.with_hint("install the chart with ingress.enabled=true"));
    }
    let region = LocalRegions::for_current_user()?.select_region(global.region.as_deref())?;
    daemon::init_logging(&args.log_args())?;
    let stop = daemon::stop_on_signals()?;
    let client = connect_local_region(global, &region).await?;
    let (workload, name) = resolve_workload(&client, &region, args).await?;
    let token = join_token(&client, workload.namespace.as_str(), workload.account.as_str()).await?;
    drop(client);

    let work_dir = create_work_dir(&region, workload.account.as_str())?;
    let gateway = daemon::load_gateway_config(&region.gateway_config_path())?;
    let bind = args.bind.unwrap_or(gateway.listen.ip());
    let file = work_dir.path().join("ingress.toml");
    let settings = format_ingress_settings(&region, name.as_deref(), bind, choose_port_offset(bind)?);
    fs::write(&file, workload.to_toml(&gateway, work_dir.path(), &token) + &settings)?;
    let config = load_ingress_config(ConfigSource {
        config: Some(file),
        set: args.overrides(),
    })?;
    let (selector, certificates) = (config.selector(), config.edge.certificates.clone());
    let id = config.proxy.workload.id.clone();
    let Some(ingress) = start_with_secrets(config, None, stop).await? else {
        return Ok(());
    };
    let announce = async {
        ingress.ready().wait().await;
        let urls = ingress.urls();
        let ports = match urls.is_empty() {
            true => "no valid listener yet".to_owned(),
            false => urls.join(", "),
        };
        print_stderr(&format!(
            "isthmus: the ingress for {selector} is ready in region {}: {ports}\n  \
             certificates: {}/NAMESPACE/SECRET/tls.crt and tls.key\n  workload ID: {id}\n  admin pages: http://{}",
            region.name,
            certificates.display(),
            ingress.pages
        ));
        pending().await
    };
    tokio::select! {
        ended = ingress.finish() => ended.or_fail(),
        never = announce => never,
    }
}

/// Also returns the name of its Gateway, unless Istio's Gateways select it by its labels.
async fn resolve_workload(
    client: &RegistryAdminClient,
    region: &LocalRegion,
    args: &IngressArgs,
) -> CliResult<(LocalWorkload, Option<String>)> {
    if !args.labels.is_empty() {
        let (namespace, account) = parse_account(args.account.as_deref().unwrap_or(ISTIO_ACCOUNT))?;
        let workload = LocalWorkload {
            namespace,
            account,
            labels: args.labels.clone(),
        };
        return Ok((workload, None));
    }
    let rows = fetch_objects(client, select_objects("Gateway", "", "")).await?.objects;
    let gateway = choose_gateway(&rows, &region.name, args.gateway.as_deref())?;
    let workload = LocalWorkload {
        account: ServiceAccount::parse(&kubernetes::derive_ingress_name(&gateway.name)).or_fail()?,
        namespace: gateway.namespace,
        labels: Vec::new(),
    };
    Ok((workload, Some(gateway.name.to_string())))
}

/// Chooses the one Gateway of our class in `region` that fits `wanted`, which is `NAME` or `NAMESPACE/NAME`.
fn choose_gateway(rows: &[ObjectRow], region: &str, wanted: Option<&str>) -> CliResult<NamespacedName> {
    let read_own = |row: &ObjectRow| {
        let (name, object) = (row.name.as_ref()?, serde_json::from_str::<Value>(&row.body).ok()?);
        let is_own = row.region == region && object["spec"]["gatewayClassName"] == GATEWAY_CLASS;
        is_own.then_some(NamespacedName::new(name.namespace.parse().ok()?, &name.name))
    };
    let all: Vec<_> = rows.iter().filter_map(read_own).collect();
    let fits = |it: &&NamespacedName| wanted.is_none_or(|wanted| *it.name == *wanted || it.to_string() == wanted);
    let fitting: Vec<_> = all.iter().filter(fits).collect();
    match (fitting.as_slice(), wanted) {
        ([only], _) => Ok((*only).clone()),
        ([], Some(wanted)) if !all.is_empty() => {
            let text = format!("no Gateway {wanted} of class {GATEWAY_CLASS} in region {region}");
            Err(CliError::not_found(text).with_hint(format!("choose one of: {}", join_items(&all, ", "))))
        }
        ([], _) => Err(
            CliError::not_found(format!("no Gateway of class {GATEWAY_CLASS} in region {region}")).with_hint(format!(
                "apply one with `gatewayClassName: {GATEWAY_CLASS}`; for Istio's Gateways, pass their selector: \
                 --label istio=ingressgateway"
            )),
        ),
        ([first, ..], _) => {
            let names = join_items(&fitting, ", ");
            let text = format!("region {region} has several Gateways of class {GATEWAY_CLASS}: {names}");
            Err(CliError::usage(text).with_hint(format!("an ingress serves one; add for example --gateway {first}")))
        }
    }
}

/// The offset that makes ports below 1024 usable for this user. Fails if `bind` is not an address of this machine.
fn choose_port_offset(bind: IpAddr) -> CliResult<u16> {
    match TcpListener::bind((bind, 80)).map_err(|error| error.kind()) {
        Err(ErrorKind::PermissionDenied) => Ok(UNPRIVILEGED_PORT_OFFSET),
        Err(ErrorKind::AddrNotAvailable) => Err(CliError::usage(format!(
            "--bind {bind} is not an address of this machine; 0.0.0.0 is all of them"
        ))),
        // The listener reports any other error when it binds.
        _ => Ok(0),
    }
}

/// The configuration that follows [`LocalWorkload::to_toml`].
fn format_ingress_settings(region: &LocalRegion, gateway: Option<&str>, bind: IpAddr, port_offset: u16) -> String {
    let gateway = gateway.map(|name| format!("gateway = {}\n", toml::Value::from(name)));
    format!(
        "\n[ingress]\n{}bind = \"{bind}\"\nport_offset = {port_offset}\ncertificates = {}\n\n\
         # A user is waiting.\n[drain]\ndelay = \"0s\"\ndeadline = \"2s\"\n",
        gateway.unwrap_or_default(),
        toml::Value::from(&*region.dir.join("certificates").to_string_lossy())
    )
}

#[cfg(test)]
mod tests {
    use proto::admin::v1::ObjectName;
    use std::path::Path;

    use super::*;
    use crate::{args::DaemonKind, cmd::setup::init::render_example_config, failure::CliExitCode};

    /// Chooses among Gateways written as `region/namespace/name/class`.
    fn choose(gateways: &[&str], wanted: Option<&str>) -> Result<String, (CliExitCode, String)> {
        let build_row = |text: &&str| {
            let parts: Vec<_> = text.split('/').collect();
            ObjectRow {
                region: parts[0].into(),
                name: Some(ObjectName {
                    kind: "Gateway".into(),
                    namespace: parts[1].into(),
                    name: parts[2].into(),
                }),
                body: serde_json::json!({"spec": {"gatewayClassName": parts[3]}}).to_string(),
                ..ObjectRow::default()
            }
        };
        let rows: Vec<_> = gateways.iter().map(build_row).collect();
        let chosen = choose_gateway(&rows, "eu", wanted).map(|name| name.to_string());
        chosen.map_err(|failure| (failure.exit, failure.to_string()))
    }

    #[test]
    fn only_gateway_of_our_class_and_region_needs_no_flag() {
        let gateways = ["eu/shop/other/traefik", "us/shop/far/isthmus", "eu/shop/public/isthmus"];
        assert_eq!(choose(&gateways, None).unwrap(), "shop/public");
        let (exit, text) = choose(&gateways[..2], None).unwrap_err();
        assert_eq!(exit, CliExitCode::NotFound);
        assert!(text.contains("gatewayClassName: isthmus"), "{text}");
    }

    #[test]
    fn several_gateways_need_a_name_that_fits_one() {
        let gateways = [
            "eu/shop/public/isthmus",
            "eu/blog/public/isthmus",
            "eu/shop/admin/isthmus",
        ];
        assert_eq!(choose(&gateways, Some("admin")).unwrap(), "shop/admin");
        assert_eq!(choose(&gateways, Some("blog/public")).unwrap(), "blog/public");
        for (wanted, expected, part) in [
            (None, CliExitCode::Usage, "--gateway shop/public"),
            (Some("public"), CliExitCode::Usage, ": shop/public, blog/public"),
            (Some("typo"), CliExitCode::NotFound, "shop/admin"),
        ] {
            let (exit, text) = choose(&gateways, wanted).unwrap_err();
            assert!(exit == expected && text.contains(part), "{wanted:?}: {text}");
        }
    }

    #[test]
    fn generated_config_parses_for_both_kinds_of_gateway() {
        let region = LocalRegion {
            name: "eu".into(),
            dir: "/home/ada's".into(),
        };
        let example = render_example_config(DaemonKind::Gateway, "eu").unwrap();
        let gateway = eastwest_gateway::Config::parse(&example).unwrap();
        for (name, expected) in [
            (Some("public"), "Gateway shop/public"),
            (None, "Istio Gateways for istio=edge"),
        ] {
            let workload = LocalWorkload {
                namespace: "shop".parse().unwrap(),
                account: "edge".parse().unwrap(),
                labels: vec![("istio".into(), "edge".into())],
            };
            let text = workload.to_toml(&gateway, Path::new("/tmp/eu-edge-1"), "word")
                + &format_ingress_settings(&region, name, gateway.listen.ip(), 8000);
            let config = proxy::edge::IngressConfig::parse(&text).unwrap();
            assert_eq!(config.selector().to_string(), expected);
            assert_eq!(config.edge.listen_address(443).port(), 8443);
            assert_eq!(config.edge.certificates, Path::new("/home/ada's/certificates"));
        }
    }
}
