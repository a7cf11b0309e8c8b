//! Arguments of `isthmus trust-domains`.

use std::path::PathBuf;

use clap::{Args, Subcommand};

#[derive(Debug, Subcommand)]
pub(crate) enum TrustDomainsCommand {
    /// List the foreign trust domains, with their last fetch and error (the default)
    List,
    /// Trust a SPIFFE trust domain and poll its bundle endpoint, or replace its settings
    Add(AddTrustDomainArgs),
    /// Stop trusting a trust domain, and close the connections of its workloads
    Remove {
        /// The trust domain
        name: String,
    },
}

#[derive(Debug, Args)]
pub(crate) struct AddTrustDomainArgs {
    /// The trust domain, for example partner.example
    pub(crate) name: String,
    /// The HTTPS URL of its bundle endpoint
    #[arg(long)]
    pub(crate) url: String,
    /// How the endpoint is verified: by a SPIFFE ID, or by its host name
    #[arg(long, value_parser = ["https_spiffe", "https_web"])]
    pub(crate) profile: String,
    /// For https_spiffe: the endpoint's ID, for example spiffe://partner.example/spire/server
    #[arg(long, value_name = "SPIFFE_ID", required_if_eq("profile", "https_spiffe"))]
    pub(crate) endpoint_id: Option<String>,
    /// For https_spiffe: the trust domain's current bundle as JSON or PEM, which verifies the first fetch
    #[arg(long, value_name = "FILE", requires = "endpoint_id")]
    pub(crate) bundle: Option<PathBuf>,
    /// For https_web: PEM roots that verify the endpoint [default: the registry's system roots]
    #[arg(long, value_name = "FILE", conflicts_with = "endpoint_id")]
    pub(crate) ca_file: Option<PathBuf>,
    /// All services that its workloads may connect to, for example pay.shop,cart.shop [default: none]
    #[arg(long, value_name = "SERVICES", value_delimiter = ',')]
    pub(crate) may_call: Vec<String>,
}
