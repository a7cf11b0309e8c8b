//! Connects to a region's admin API with operator credentials, over one channel with a timeout on every call. Each
//! address is tried once; callers retry if they want to wait longer. Responses list the region's nodes, which are
//! cached in the credentials directory as fallback addresses.

use std::{
    future::Future,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::anyhow;
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, Svid, TrustBundle, system::SystemRole},
    input::read_credential,
    limits::ADMIN_RESPONSE_BYTES_MAX,
    model::RegionId,
    net::{
        grpc::{self, ChannelTimeouts, ClientCredentials},
        nodes,
    },
    phrases::{UNKNOWN_TRUST_DOMAIN, WRONG_CA},
};
use proto::admin::v1::{CreateTokenRequest, NODES, ReadOptions, admin_client::AdminClient};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use tonic::{Code, Response, Status, metadata::MetadataMap, transport::Channel};

use crate::failure::{CliError, CliExitCode, CliResult, OrFail};

/// Lifetime of a token for a workload that starts immediately.
const JOIN_TTL_SECONDS: u64 = 600;

/// File with the trust anchors that verify the registry.
pub const BUNDLE_FILE: &str = "bundle.pem";

/// Makes one admin RPC through [`RegistryAdminClient::call`]: `rpc!(client.list_peers(request)).await`.
#[macro_export]
macro_rules! rpc {
    ($client:ident.$method:ident($request:expr $(,)?)) => {{
        let request = $request;
        $client.call(move |mut admin| async move { admin.$method(request).await })
    }};
}

/// Client for one region's admin API.
#[derive(Clone)]
pub struct RegistryAdminClient {
    channel: Channel,
    addresses: String,
    timeout: Duration,
    local: bool,
    /// The file that caches the region's node addresses.
    nodes_file: Option<PathBuf>,
}

impl RegistryAdminClient {
    /// Connects with an identity that is already loaded.
    ///
    /// # Errors
    /// [`CliExitCode::Unreachable`] when no address answers within `timeout`.
    pub async fn dial(addresses: &[String], identity: LocalIdentity, timeout: Duration) -> CliResult<Self> {
        let listed = addresses.join(", ");
        let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
        let credentials = ClientCredentials::from(identity);
        let mut timeouts = ChannelTimeouts::default();
        timeouts.connect = timeouts.connect.max(timeout.div_f64(addresses.len() as f64 + 1.0));
        let dialing = grpc::connect_first_node(addresses, &credentials, &expect, timeouts);
        let channel = tokio::time::timeout(timeout, dialing).await;
        let channel =
            channel.map_err(|_| build_unreachable_error(&listed, anyhow!("no response within {timeout:?}")))?;
        let channel = channel.map_err(|error| build_unreachable_error(&listed, error.into()))?;
        Ok(Self {
            channel,
            addresses: listed,
            timeout,
            local: false,
            nodes_file: None,
        })
    }

    /// Moves to another of `addresses` if that node has a quorum and the connected one has none.
    #[doc(hidden)]
    pub async fn prefer_quorum(mut self, addresses: &[String], identity: LocalIdentity) -> Self {
        let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
        let (credentials, timeouts) = (identity.into(), ChannelTimeouts::default());
        self.channel = grpc::prefer_quorum(self.channel, addresses, &credentials, &expect, timeouts).await;
        self
    }

    /// Lets the connected registry node answer reads from its own state, without confirming that state with the Raft
    /// leader.
    #[must_use]
    pub fn with_local_reads(self, local: bool) -> Self {
        Self { local, ..self }
    }

    /// Caches the registry node addresses that responses list in the given file.
    #[must_use]
    pub fn with_nodes_file(self, file: PathBuf) -> Self {
        Self {
            nodes_file: Some(file),
            ..self
        }
    }

    /// Returns the read consistency: linearizable, unless `--local` is set.
    #[must_use]
    pub fn read_options(&self) -> Option<ReadOptions> {
        Some(ReadOptions { local: self.local })
    }

    /// Makes one RPC with the configured timeout.
    ///
    /// # Errors
    /// Returns the registry's error, or [`CliExitCode::Unreachable`] if it does not respond.
    pub async fn call<R, F>(&self, call: impl FnOnce(AdminClient<Channel>) -> F) -> CliResult<R>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        let unreachable = |text: &str| build_unreachable_error(&self.addresses, anyhow!("{text}"));
        let admin = AdminClient::new(self.channel.clone()).max_decoding_message_size(ADMIN_RESPONSE_BYTES_MAX);
        match tokio::time::timeout(self.timeout, call(admin)).await {
            Ok(Ok(response)) => {
                self.cache_node_addresses(response.metadata());
                Ok(response.into_inner())
            }
            Ok(Err(status)) if !is_transport_error(&status) => Err(status.into()),
            Ok(Err(status)) if status.code() == Code::Unavailable => Err(unreachable(status.message())),
            Ok(Err(status)) => {
                let cause = status.message();
                let text = format!("the connection closed before the response arrived ({cause})");
                let hint = "the change may or may not have been applied: check, or run the command again";
                Err(CliError::unreachable(text).with_hint(hint))
            }
            Err(_) => Err(unreachable(&format!("no response within {:?}", self.timeout))),
        }
    }

    /// Caches the node addresses from response metadata. Write errors are ignored: a read-only directory is either
    /// updated by the node itself or works without the cache.
    fn cache_node_addresses(&self, metadata: &MetadataMap) {
        let reported = metadata.get(NODES).and_then(|reported| reported.to_str().ok());
        let (Some(file), Some(reported)) = (&self.nodes_file, reported.filter(|reported| !reported.is_empty())) else {
            return;
        };
        let reported: Vec<String> = reported.split(',').map(str::to_owned).collect();
        if nodes::load_node_addresses(file).is_ok_and(|known| known != reported) {
            let _ = nodes::save_node_addresses(file, &reported);
        }
    }
}

/// Whether the status was generated locally for a broken connection, as opposed to returned by a node.
fn is_transport_error(status: &Status) -> bool {
    std::error::Error::source(status).is_some()
}

fn build_unreachable_error(addresses: &str, error: anyhow::Error) -> CliError {
    // A gRPC status keeps only the text of a handshake error.
    let text = format!("{error:#}");
    if let Some((_, rest)) = text.split_once(UNKNOWN_TRUST_DOMAIN) {
        let domain = rest.split(';').next().unwrap_or_default().trim();
        let text = format!("the registry at {addresses} has the trust domain {domain}");
        return CliError::unreachable(text)
            .with_hint("your credentials are for another region; change --credentials or --registry");
    }

    let hint = if text.contains(WRONG_CA) {
        "if the region's root was rotated, replace bundle.pem in your credentials with that of <data_dir>/operator"
    } else {
        "start it with `isthmus up --region REGION` or `isthmus registry --config FILE`, or \
        select another node with --registry HOST:PORT"
    };
    CliError::new(CliExitCode::Unreachable, error)
        .context(format!("registry not reachable at {addresses}"))
        .with_hint(hint)
}

/// Loads an operator's identity from a directory written by `registry init`.
///
/// # Errors
/// Names the file that is missing or invalid.
pub fn load_credentials(dir: &Path) -> CliResult<LocalIdentity> {
    let shown = dir.display().to_string();
    let hint = "create a region on this machine with `isthmus up --region REGION`, or pass the directory that `isthmus \
     registry init` wrote (<data_dir>/operator) with --credentials DIR";
    let invalid = format!("invalid credentials in {shown}");
    let svid = Svid::load(dir).or_fail_with(&invalid)?;
    let svid = svid.ok_or_else(|| CliError::failed(format!("no operator credentials in {shown}")).with_hint(hint))?;
    let path = dir.join(BUNDLE_FILE);
    let pem = read_credential(&path).or_fail_with(format!("cannot read {}", path.display()));
    let pem = pem.map_err(|failure| failure.with_hint(hint))?;
    let anchors = CertificateDer::pem_slice_iter(pem.as_bytes()).map(|der| der.map(|der| der.to_vec()));
    let bad = format!("bad {}", path.display());
    let anchors = anchors.collect::<Result<Vec<_>, _>>().or_fail_with(&bad)?;
    let domain = svid.id().trust_domain().clone();
    // Only the bundle's trust anchors are used, so a placeholder region will do if the trust domain is not a valid
    // region name.
    let region = RegionId::parse(domain.as_str()).or_else(|_| RegionId::parse("local"));
    let bundle = TrustBundle::new(domain, region.or_fail_with(&bad)?, 1, anchors).or_fail_with(&bad)?;
    LocalIdentity::new(svid, [Arc::new(bundle)]).or_fail_with(invalid)
}

/// Creates a single-use join token for a workload that is about to start.
pub async fn join_token(admin: &RegistryAdminClient, namespace: &str, service_account: &str) -> CliResult<String> {
    let request = CreateTokenRequest {
        namespace: namespace.to_owned(),
        service_account: service_account.to_owned(),
        ttl_seconds: JOIN_TTL_SECONDS,
        uses: 1,
    };
    Ok(rpc!(admin.create_token(request)).await?.token)
}
