//! Arguments of `isthmus login`.

use std::path::PathBuf;

use clap::Args;

#[derive(Debug, Args)]
pub(crate) struct LoginArgs {
    /// The directory for the credentials: a new one, or that of an earlier login
    #[arg(long, value_name = "DIR")]
    pub(crate) to: PathBuf,
    /// The region's trust domain, usually its name [default: from the earlier login]
    #[arg(long, value_name = "NAME", requires = "ca_file")]
    pub(crate) trust_domain: Option<String>,
    /// The region's PEM roots, which verify the registry [default: from the earlier login]
    #[arg(long, value_name = "FILE")]
    pub(crate) ca_file: Option<PathBuf>,
    /// The OidcIssuer to use, if several have a client ID
    #[arg(long, value_name = "NAME")]
    pub(crate) issuer: Option<String>,
    /// The OidcBinding to use, if several give you a role
    #[arg(long, value_name = "NAME")]
    pub(crate) binding: Option<String>,
    /// Enter a code in a browser on another machine
    #[arg(long)]
    pub(crate) device: bool,
    /// The port of the redirect URI; if it is in use, any free one
    #[arg(long, value_name = "PORT", default_value_t = 15085)]
    pub(crate) redirect_port: u16,
    /// For a provider that gives desktop applications a secret, as Google does
    #[arg(long, env = "ISTHMUS_CLIENT_SECRET", hide_env_values = true, value_name = "SECRET")]
    pub(crate) client_secret: Option<String>,
}
