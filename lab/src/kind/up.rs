//! `isthmus kind up`: creates the clusters, installs Isthmus and the shop, and connects the regions.

use std::{path::Path, time::Duration};

use admin_client::failure::{CliError, CliResult};
use mesh::runtime::clock;

use super::{
    KindLab,
    cluster::{KindCluster, docker, join_regions},
    command::{ToolCommand, map_in_parallel},
    image::{ensure_isthmus_image, load_image},
    ingress::enable_ingress,
    install::find_chart,
    manifest::include_manifest,
    prerequisites::{is_docker_local, warn_of_low_inotify_limits},
    settings::InstallSettings,
};

const THREE_NODES: &str = include_manifest!("three-nodes.yaml");
const SHOP: &str = include_manifest!("shop.yaml");
const STOCK_EXPORT: &str = include_manifest!("stock-export.yaml");

impl KindLab {
    /// Sets up the regions, reusing clusters that exist. Installs `chart` with Helm if one is given. `values` are chart
    /// values as `KEY=VALUE`, which later stories keep. The first region gets an ingress if it has the Gateway API's CRDs,
    /// or if `gateway_api` names a file or URL with them.
    pub fn up(
        &self,
        regions: &[&str],
        chart: Option<&Path>,
        values: Vec<String>,
        gateway_api: Option<&str>,
    ) -> CliResult {
        let (options, started) = (&self.options, clock::now());
        let clusters = self.name_clusters(regions.to_vec());
        let (Some(first), Some(last)) = (clusters.first(), clusters.last()) else {
            return Err(CliError::usage("a lab needs at least one region"));
        };
        let mut settings = InstallSettings {
            chart: chart.map(find_chart).transpose()?,
            values,
            is_highly_available: self.is_highly_available,
            ..InstallSettings::default()
        };
        // Find a wrong value before minutes are spent on the image and the clusters.
        let rendered = first.render_chart(&settings);
        rendered.map_err(CliError::usage)?;
        if let Some(path) = gateway_api.filter(|source| !source.contains("://") && !Path::new(source).exists()) {
            return Err(CliError::usage(format!(
                "--gateway-api: {path} does not exist; give a file, directory or URL"
            )));
        }
        self.prepare_clusters(&clusters, &settings)?;
        if let Some(source) = gateway_api {
            options.report("installing the Gateway API");
            clusters
                .iter()
                .try_for_each(|cluster| cluster.install_gateway_api(source))?;
        }
        let has_gateway_api = first.has_gateway_api()?;
        let has_ingress = has_gateway_api && enable_ingress(&mut settings);
        options.report("installing isthmus");
        install_everywhere(&clusters, last, &settings)?;
        options.report("connecting the regions");
        connect_regions(&clusters, last)?;
        if has_ingress {
            options.report(&format!("starting the ingress of {first}"));
            first.start_ingress()?;
        } else if !has_gateway_api {
            options.report("no ingress: the Gateway API's CRDs are missing; add them with --gateway-api FILE");
        }
        options.report(&format!("done in {} s", started.elapsed().as_secs()));
        if has_ingress {
            (options.print)(&first.describe_ingress());
        }

        let (context, image) = (first.context(), &options.image);
        (options.print)(&format!(
            "\nTry next:\n  isthmus --context {context} status\n  isthmus --context {context} why pay.shop\n  \
             isthmus kind test --image {image}\n  isthmus kind down"
        ));
        Ok(())
    }

    /// Creates the image and the clusters that are missing, and loads the image.
    fn prepare_clusters(&self, clusters: &[KindCluster], settings: &InstallSettings) -> CliResult {
        let (options, is_local) = (&self.options, is_docker_local());
        let nodes = clusters.len() * if self.is_highly_available { 3 } else { 1 };
        if is_local {
            warn_of_low_inotify_limits(options, ToolCommand::new("cat"), nodes);
        }
        ensure_isthmus_image(options)?;
        let existing = self.list_clusters()?;
        for (index, cluster) in clusters.iter().enumerate() {
            if !existing.iter().any(|other| other.region == cluster.region) {
                options.report(&format!(
                    "creating cluster {cluster} ({} of {})",
                    index + 1,
                    clusters.len()
                ));
                create_cluster(cluster, settings)?;
            }
            // Another machine's limits are visible only from a container.
            if index == 0 && !is_local {
                warn_of_low_inotify_limits(options, docker("exec").arg(cluster.node()).arg("cat"), nodes);
            }
            options.report(&format!("loading the image into {cluster}"));
            load_image(cluster, &options.image)?;
        }
        Ok(())
    }
}

fn create_cluster(cluster: &KindCluster, settings: &InstallSettings) -> CliResult {
    let mut create = cluster.kind("create cluster --wait 180s");
    if let Some(image) = &cluster.options.node_image {
        create = create.arg("--image").arg(image);
    }
    if let Some(file) = &cluster.options.kind_config {
        create = create.arg("--config").arg(file);
    } else if settings.is_highly_available {
        create = create.words("--config -").input(THREE_NODES);
    }
    // The first run downloads the node image.
    let create = create.timeout(Duration::from_secs(3600));
    create.run_with_progress(|line| cluster.options.report(line))
}

fn install_everywhere(clusters: &[KindCluster], last: &KindCluster, settings: &InstallSettings) -> CliResult {
    let results = map_in_parallel(clusters, |cluster| -> CliResult {
        cluster.store_settings(settings)?;
        cluster.install(settings)?;
        cluster
            .options
            .report(&format!("isthmus is ready in {cluster}; starting the shop"));
        let orders = if cluster.region == last.region { "3" } else { "0" };
        cluster.apply(&cluster.render(SHOP, &[("ORDERS", orders)])?)?;
        for (namespace, deployments) in [("shop", &["pay", "orders", "web"][..]), ("old", &["stock", "caller"])] {
            let namespace = cluster.namespace(namespace);
            for name in deployments {
                namespace.wait_for_rollout(&format!("deployment/{name}"))?;
            }
        }
        Ok(())
    });
    let outcomes = clusters.iter().zip(results);
    let failures: Vec<_> = outcomes
        .filter_map(|(one, result)| Some((one, result.err()?)))
        .collect();
    let Some((first, cause)) = failures.first() else {
        return Ok(());
    };
    let regions = join_regions(failures.iter().map(|(cluster, _)| *cluster));
    Err(CliError::failed(format!(
        "installation failed in {regions}; run isthmus --context {} check\n{cause}",
        first.context()
    )))
}

fn connect_regions(clusters: &[KindCluster], last: &KindCluster) -> CliResult {
    for (index, cluster) in clusters.iter().enumerate() {
        for other in &clusters[index + 1..] {
            other.join(cluster)?;
        }
    }
    for cluster in clusters {
        cluster.isthmus("export pay.shop --to all").run()?;
    }
    last.apply(STOCK_EXPORT)?;
    last.isthmus("export orders.shop --to all").run().map(drop)
}
