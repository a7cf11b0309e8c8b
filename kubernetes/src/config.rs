//! Controller configuration. Parsing reports all errors at once, each with its key and a fix.

mod ingress;

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use mesh::{
    admin,
    model::{ClusterId, RegionId},
    ops::{ConfigErrors, ConfigSection, ConfigValue},
};

pub(crate) use self::ingress::IngressServiceType;
pub use self::ingress::IngressSettings;
use crate::inject::SidecarResources;

/// The registry Service that the Helm chart creates.
const REGISTRY: &str = "isthmus-registry.isthmus-system:15012";

/// The controller's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Config {
    /// `region`: the region whose registry the controller writes to. Required.
    pub region: RegionId,
    /// `cluster`: the mesh's name for this cluster's pod network. Required.
    pub cluster: ClusterId,
    /// `registry`: `host:port` of the region's registry. Default `["isthmus-registry.isthmus-system:15012"]`.
    pub registry: Vec<String>,
    /// `data_dir`: directory for the controller's certificate; need not persist across restarts. Default
    /// `/var/lib/isthmus`.
    pub data_dir: PathBuf,
    /// `image`: container image of injected sidecars. Default `isthmus:<own version>`.
    pub image: String,
    /// `sidecar.resources`: the default `resources` of injected containers, as JSON. Default: requests of 100m and 32Mi.
    pub sidecar_resources: SidecarResources,
    /// `sidecar.cni`: whether the CNI plugin applies capture rules, in place of an init container. Default false.
    pub sidecar_cni: bool,
    /// `webhook.listen`: listen address of the sidecar injection webhook. Default `0.0.0.0:15017`.
    pub webhook: SocketAddr,
    /// `same_mesh`: the peers whose workloads `cluster.local` also matches in this region's policies. Default none.
    pub same_mesh: Vec<RegionId>,
    /// `ingress`: the chart's `ingress` values as JSON. With `{"enabled": true}`, the controller runs an ingress for each
    /// Gateway of the class `isthmus`. Default off.
    pub ingress: IngressSettings,
    /// `[identity]`: how the controller obtains its certificate.
    pub identity: mesh::renew::IdentityConfig,
    /// `[admin]`: listen addresses of the admin endpoints.
    pub admin: admin::AdminListenConfig,
}

impl Config {
    /// Parses the TOML configuration, reporting all errors at once.
    pub fn parse(text: &str) -> Result<Self, ConfigErrors> {
        let file = ConfigSection::parse(text)?;
        let (region, cluster) = (file.required("region"), file.required("cluster"));
        let registry = file.get_or("registry", vec![REGISTRY.to_owned()]);
        if registry.is_empty() {
            file.add_error("registry", "is empty; omit it to use this cluster's registry");
        }
        let data_dir = file.get_or("data_dir", PathBuf::from("/var/lib/isthmus"));
        let image = file.get_or("image", format!("isthmus:{}", env!("CARGO_PKG_VERSION")));
        let same_mesh = file.get_or("same_mesh", Vec::new());
        let ingress = file.get_or("ingress", IngressSettings::default());
        let sidecar = file.section("sidecar");
        let sidecar_resources = sidecar.get_or("resources", SidecarResources::default());
        let sidecar_cni = sidecar.get_or("cni", false);
        sidecar.finish_section();
        let section = file.section("webhook");
        let webhook = section.get_or("listen", SocketAddr::from(([0, 0, 0, 0], 15017)));
        section.finish_section();
        let identity = mesh::renew::IdentityConfig::read(&file, Path::new(&data_dir), region.as_ref());
        let admin = admin::AdminListenConfig::read(&file.section("admin"));
        file.finish()?;
        let (Some(region), Some(cluster)) = (region, cluster) else {
            return Err(ConfigErrors(vec!["the configuration is incomplete".into()]));
        };
        Ok(Self {
            region,
            cluster,
            registry,
            data_dir,
            image,
            sidecar_resources,
            sidecar_cni,
            webhook,
            same_mesh,
            ingress,
            identity,
            admin,
        })
    }
}

impl ConfigValue for SidecarResources {
    fn read(value: &toml::Value) -> Result<Self, String> {
        <String as ConfigValue>::read(value)?.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_requires_only_region_and_cluster() {
        let config = Config::parse("region = 'eu'\ncluster = 'eu-1'").unwrap();
        assert_eq!(config.registry, [REGISTRY]);
        assert_eq!(config.webhook, "0.0.0.0:15017".parse().unwrap());
        assert_eq!(config.identity.directory, Path::new("/var/lib/isthmus/identity"));
    }

    #[test]
    fn reports_all_config_errors_together() {
        let text = "region = 'EU'\nregistry = []\nclusters = 'eu'\n[webhook]\nport = 1";
        let errors = Config::parse(text).expect_err("five faults").0;
        for key in ["region", "cluster", "registry", "clusters", "webhook.port"] {
            let start = format!("{key}:");
            assert!(
                errors.iter().any(|fault| fault.starts_with(&start)),
                "{key}: {errors:?}"
            );
        }
    }
}
