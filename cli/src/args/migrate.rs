//! The options of `isthmus migrate`.

use std::{fmt::Display, path::PathBuf, str::FromStr};

use clap::Args;
use mesh::{
    identity::TrustDomain,
    model::{Namespace, RegionId},
    rules::IpRange,
};
use mesh_migrate::{AccountRef, DefaultPolicy, ServiceRef};

const EXAMPLES: &str = "\
Examples:
  isthmus migrate -f manifests/ --default-policy deny > isthmus.yaml
  helm template shop ./chart | isthmus migrate -n shop -f -
  isthmus migrate --context prod";

#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub(crate) struct MigrateArgs {
    /// The old mesh's objects, with the Namespaces, Services and workloads [default: the cluster of --context]
    #[arg(long = "file", short = 'f', num_args = 1.., value_name = "FILE|DIR|-")]
    pub(crate) files: Vec<PathBuf>,
    /// Convert only the network policies of Kubernetes and Cilium; apply the output with kubectl
    #[arg(long)]
    pub(crate) network_policies: bool,
    /// The namespace of objects that name none
    #[arg(long, short = 'n', default_value = "default")]
    pub(crate) namespace: Namespace,
    /// The region in which you will apply the output; rate limits for single callers need it
    #[arg(long, value_name = "NAME")]
    pub(crate) region: Option<RegionId>,
    /// What the old mesh does where no policy applies: allow, deny, or a default policy of Linkerd [default: deny, if
    /// the input has access policies]
    #[arg(long, value_name = "POLICY")]
    pub(crate) default_policy: Option<DefaultPolicy>,
    /// Linkerd's clusterNetworks
    #[arg(long, value_name = "CIDR", value_delimiter = ',', value_parser = parse_network)]
    pub(crate) cluster_networks: Vec<String>,
    /// The service behind a name of the old mesh; repeatable
    #[arg(long = "service", value_name = "NAME=SERVICE.NAMESPACE", value_parser = parse_mapping::<ServiceRef>)]
    pub(crate) services: Vec<(String, ServiceRef)>,
    /// The service account behind an identity of the old mesh; repeatable
    #[arg(long = "account", value_name = "NAME=NAMESPACE/ACCOUNT", value_parser = parse_mapping::<AccountRef>)]
    pub(crate) accounts: Vec<(String, AccountRef)>,
    /// The region behind a datacenter, peer or trust domain of the old mesh; repeatable
    #[arg(long = "peer", value_name = "NAME=REGION", value_parser = parse_peer)]
    pub(crate) peers: Vec<(String, String)>,
    /// A path or header value to allow in place of a regular expression of Linkerd, SMI or Cilium that matches it; repeatable
    #[arg(long = "regex", value_name = "REGEX=VALUE", value_parser = parse_mapping::<String>)]
    pub(crate) regex_values: Vec<(String, String)>,
    /// The value of a parameter or import in CloudFormation templates; repeatable
    #[arg(long = "parameter", value_name = "NAME=VALUE", value_parser = parse_parameter)]
    pub(crate) parameters: Vec<(String, String)>,
}

fn parse_network(text: &str) -> Result<String, &'static str> {
    text.parse::<IpRange>().map(|_| text.to_owned())
}

fn parse_mapping<T: FromStr<Err: Display>>(text: &str) -> Result<(String, T), String> {
    let (name, value) = text.rsplit_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_owned(), value.parse::<T>().map_err(|error| error.to_string())?))
}

/// Unlike in the other mappings, the value may contain `=`.
fn parse_parameter(text: &str) -> Result<(String, String), &'static str> {
    let (name, value) = text.split_once('=').ok_or("write NAME=VALUE")?;
    Ok((name.to_owned(), value.to_owned()))
}

fn parse_peer(text: &str) -> Result<(String, String), String> {
    let (name, region) = parse_mapping::<String>(text)?;
    TrustDomain::parse(&region).map_err(|error| error.to_string())?;
    Ok((name, region))
}
