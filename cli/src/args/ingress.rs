//! Arguments of `isthmus ingress`.

use std::{net::IpAddr, path::PathBuf};

use clap::Args;

use super::{LogArgs, local::parse_label};

#[derive(Debug, Args)]
pub(crate) struct IngressArgs {
    /// The Gateway to serve [default: the region's only Gateway of class isthmus]
    #[arg(long, value_name = "[NAMESPACE/]NAME", conflicts_with_all = ["config", "kubernetes"])]
    pub(crate) gateway: Option<String>,
    /// Serve the Istio Gateways that select this label, for example istio=ingressgateway; repeatable
    #[arg(
        long = "label",
        value_name = "KEY=VALUE",
        value_parser = parse_label,
        conflicts_with_all = ["gateway", "config", "kubernetes"]
    )]
    pub(crate) labels: Vec<(String, String)>,
    /// With --label: the account for its certificate [default: istio-system/istio-ingressgateway]
    #[arg(long, value_name = "NAMESPACE/ACCOUNT", requires = "labels")]
    pub(crate) account: Option<String>,
    /// The directory with certificates, as NAMESPACE/SECRET/tls.crt and tls.key [default: certificates in the region's
    /// directory]
    #[arg(long, value_name = "DIR", conflicts_with = "kubernetes")]
    pub(crate) certificates: Option<PathBuf>,
    /// The address to listen on [default: that of the region, 127.0.0.1 unless it was created with --advertise]
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) bind: Option<IpAddr>,
    /// Added to listener ports below 1024 [default: 8000 if this user may not bind them, so that 443 is 8443]
    #[arg(long, value_name = "NUMBER")]
    pub(crate) port_offset: Option<u16>,
    /// Run from a configuration file, not in a region of `isthmus up`; `isthmus init ingress` writes an example. The
    /// defaults of the flags above are then those of the file
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Override one configuration key: --set ingress.body_bytes_max=1048576
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Run as the pod of a Gateway, and read certificates from the cluster's Secrets
    #[arg(long)]
    pub(crate) kubernetes: bool,
    /// Log filter, for example "info,mesh=debug" [default: info, or warn in a region of `isthmus up`]
    #[arg(long, env = "ISTHMUS_LOG", value_name = "FILTER")]
    log: Option<String>,
    /// Log JSON, one object per line
    #[arg(long, env = "ISTHMUS_LOG_JSON")]
    log_json: bool,
}

impl IngressArgs {
    /// Whether the ingress runs in a region of `isthmus up`, which then supplies its configuration.
    pub(crate) fn is_local(&self) -> bool {
        self.config.is_none() && !self.kubernetes
    }

    pub(crate) fn log_args(&self) -> LogArgs {
        let default = if self.is_local() { "warn" } else { "info" };
        LogArgs {
            filter: self.log.clone().unwrap_or_else(|| default.to_owned()),
            json: self.log_json,
        }
    }

    /// The flags as `KEY=VALUE` overrides.
    pub(crate) fn overrides(&self) -> Vec<String> {
        let quote = |path: &PathBuf| toml::Value::from(path.to_string_lossy().into_owned());
        let certificates = self.certificates.as_ref().map(quote);
        let flags = [
            certificates.map(|path| format!("ingress.certificates={path}")),
            self.bind.map(|address| format!("ingress.bind=\"{address}\"")),
            self.port_offset.map(|offset| format!("ingress.port_offset={offset}")),
        ];
        flags.into_iter().flatten().chain(self.set.iter().cloned()).collect()
    }
}
