//! Reads and validates the configuration of each daemon.

use std::{env, path::Path};

use mesh::ops::ConfigErrors;

use super::{launch, reload::ReloadableConfig};
use crate::{args::ConfigSource, failure::CliResult, memory, render};

pub(crate) fn load_registry_config(path: &Path) -> CliResult<registry::Config> {
    load_extended_registry_config(path).map(|config| config.base)
}

pub(crate) fn load_extended_registry_config(path: &Path) -> CliResult<registry::ExtendedConfig> {
    ReloadableConfig::read(path, registry::ExtendedConfig::parse).map(|(_, config)| config)
}

pub(crate) fn load_gateway_config(path: &Path) -> CliResult<eastwest_gateway::Config> {
    ReloadableConfig::read(path, eastwest_gateway::Config::parse).map(|(_, config)| config)
}

pub(crate) fn load_proxy_config(settings: impl Into<ConfigSource>) -> CliResult<proxy::Config> {
    ReloadableConfig::read(settings, parse_proxy_config).map(|(_, config)| config)
}

/// Adapts the listeners to the pod's addresses, which the Helm chart passes in `POD_IPS`.
pub(super) fn listen_on_pod_families(mut settings: ConfigSource) -> ConfigSource {
    if let Ok(addresses) = kubernetes::cluster::required_env("POD_IPS") {
        widen_listeners(&mut settings, &addresses);
    }
    settings
}

/// Moves listeners from `0.0.0.0` to `[::]`, which accepts both families, if one of the addresses is IPv6.
pub(crate) fn widen_listeners(settings: &mut ConfigSource, pod_addresses: &str) {
    if pod_addresses.contains(':') {
        for setting in &mut settings.set {
            *setting = setting.replace("=0.0.0.0:", "=[::]:");
        }
    }
}

/// Parses a proxy's configuration and adds the process hooks and environment variables.
pub(super) fn parse_proxy_config(text: &str) -> Result<proxy::Config, ConfigErrors> {
    let mut config = proxy::Config::parse(text)?;
    config.launcher = launch::build_launcher_args();
    add_process_hooks(&mut config);
    Ok(config)
}

/// Like [`parse_proxy_config`], for an ingress.
pub(super) fn parse_ingress_config(text: &str) -> Result<proxy::edge::IngressConfig, ConfigErrors> {
    let mut config = proxy::edge::IngressConfig::parse(text)?;
    add_process_hooks(&mut config.proxy);
    Ok(config)
}

/// Like [`parse_proxy_config`], for an egress gateway.
pub(super) fn parse_egress_gateway_config(text: &str) -> Result<proxy::Config, ConfigErrors> {
    let mut config = proxy::Config::parse_egress_gateway(text)?;
    add_process_hooks(&mut config);
    Ok(config)
}

#[expect(clippy::disallowed_methods, reason = "variables are read here")]
pub(crate) fn read_variable(name: &str) -> Option<String> {
    env::var(name).ok()
}

fn add_process_hooks(config: &mut proxy::Config) {
    config.threads.on_idle = memory::release_idle_memory;
    config.telemetry.variable = read_variable;
    // The environment is shared with the application, so invalid values must not prevent startup.
    if let Err(error) = config.telemetry.apply_environment(read_variable) {
        render::print_stderr(&format!("isthmus: tracing is off: {error}"));
    }
}
