//! Errors that prevent a proxy from starting, or end it.

use std::io;

use mesh::{
    dns,
    net::listen::ListenError,
    renew::{ObtainIdentityError, TokenFileError},
    runtime::TaskError,
};
use thiserror::Error;

/// An error that prevents the proxy from starting or makes it exit.
#[derive(Debug, Error)]
pub enum Error {
    #[error("{what} cannot listen")]
    Listen {
        /// The listener's name, such as `inbound`.
        what: &'static str,
        source: ListenError,
    },
    #[error("cannot start threads; check the process limit (ulimit -u)")]
    Threads(#[source] io::Error),
    #[error("cannot start DNS")]
    Dns(#[from] dns::DnsServeError),
    #[error("cannot read consul.token_file")]
    ConsulToken(#[source] io::Error),
    /// The token file is not readable.
    #[error(transparent)]
    TokenFile(#[from] TokenFileError),
    /// A permanent failure to obtain a certificate.
    #[error("cannot get a certificate")]
    Identity(#[from] ObtainIdentityError),
    #[error("cannot start application {program:?}; check that it is installed and executable")]
    Application { program: String, source: io::Error },
    #[error("cannot use spiffe.{key} {path}")]
    Spiffe {
        key: &'static str,
        path: std::path::PathBuf,
        source: io::Error,
    },
    /// A critical task exited unexpectedly.
    #[error("the proxy failed")]
    Task(#[from] TaskError),
}

impl Error {
    /// Returns a `map_err` function that names the listener that failed.
    pub(crate) fn for_listener(what: &'static str) -> impl FnOnce(ListenError) -> Self {
        move |source| Self::Listen { what, source }
    }
}
