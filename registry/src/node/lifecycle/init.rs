//! Creates a region on its first node, offline: the CA, the replica with its first entry, and the operator's
//! credentials. Either completes or fails as a whole, and contacts only the signer, if there is one.

use std::{path::PathBuf, sync::Arc, time::Duration};

use mesh::{
    identity::{KeyRequest, LocalIdentity, Svid, TrustBundle, system, write_private_file},
    model::{Incarnation, NodeId, Timestamp},
    ops::MetricsRegistry,
    runtime::{Shutdown, TaskSupervisor, clock},
};

use super::{
    ConfiguredSigner, RegistryNodeError,
    disk::{NodeDataDir, NodeMetadata},
};
use crate::{
    config::Config,
    identity::authority::{CaSigner, IssuingCa, OPERATOR_LIFETIME, SignedChain, SignerError},
    store::{
        catalog::{CatalogCommand, LEVEL},
        raft::{NodeAddresses, RaftReplica},
        watch::NoopPublisher,
    },
};

pub(super) const FIRST_NODE_ID: NodeId = NodeId(1);
/// How long closing the replica may take.
const CLOSE_WAIT: Duration = Duration::from_secs(10);

/// The node and files that `init` created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InitReport {
    pub node: NodeId,
    /// Directory with the operator's `svid.pem`, `key.pem`, `bundle.pem` and `registry`.
    pub operator: PathBuf,
    /// Expiry of the operator's certificate. The node renews it as long as it can write to the directory.
    pub operator_until: Timestamp,
    /// Path of the root key, which should be moved off the machine. `None` with an external CA.
    pub root: Option<PathBuf>,
}

/// Whether `data_dir` has no node yet. Deletes leftovers of an interrupted creation so that automation can retry;
/// [`init_region`] reports them as an error instead.
pub fn is_new_node(config: &Config) -> Result<bool, RegistryNodeError> {
    NodeDataDir::new(&config.data_dir).is_new()
}

/// Resets `data_dir` for a new node, after this one has left its region. Fails if there is no node.
pub fn forget_node(config: &Config) -> Result<(), RegistryNodeError> {
    NodeDataDir::new(&config.data_dir).remove_metadata()
}

/// Creates a region. Start the node afterward with the same configuration. Fails if `data_dir` is not empty.
pub async fn init_region(config: &Config) -> Result<InitReport, RegistryNodeError> {
    Box::pin(init_region_with_signer(config, config.built_in_signer())).await
}

/// Like [`init_region`], with the client for `[signer]`.
pub async fn init_region_with_signer(
    config: &Config,
    signer: Option<Arc<dyn CaSigner>>,
) -> Result<InitReport, RegistryNodeError> {
    let disk = NodeDataDir::new(&config.data_dir);
    disk.require_empty()?;
    let (authority, bundle, root) = match ConfiguredSigner::new(config, signer)? {
        Some(signer) if config.authority.is_none() => {
            let (authority, bundle) = signer.sign_first(config).await?;
            (authority, bundle, None)
        }
        _ => load_or_create_ca(config, clock::wall())?,
    };
    let (authority, now) = (authority.anchored_in(&bundle), clock::wall());
    let root = root.map(|text| disk.write_root(&text)).transpose()?;
    let svid = issue_node_svid(&authority, config.certificates.lifetime, now)?;
    svid.save(&disk.identity_dir())?;

    commit_init_command(config, &authority, &bundle, svid).await?;

    let operator = write_operator_credentials(config, &authority, &bundle, None, now)?;
    disk.write_metadata(&NodeMetadata::from_bundle(FIRST_NODE_ID, &bundle))?;
    Ok(InitReport {
        node: FIRST_NODE_ID,
        operator: disk.operator_dir(),
        operator_until: operator.not_after(),
        root,
    })
}

/// Returns the CA, its trust bundle and, if the root was generated here, its PEM.
fn load_or_create_ca(
    config: &Config,
    now: Timestamp,
) -> Result<(IssuingCa, TrustBundle, Option<String>), RegistryNodeError> {
    let Some(files) = &config.authority else {
        let (authority, root) = IssuingCa::create(&config.region, &config.trust_domain, now)?;
        return Ok((authority, root.bundle(1)?, Some(root.to_pem())));
    };
    let read = |path: &PathBuf| mesh::input::read_credential(path).map_err(RegistryNodeError::at_path(path));
    let (chain, key, root) = (read(&files.certificate)?, read(&files.key)?, read(&files.root)?);
    let loaded = config
        .external_ca(now)
        .load_files(&key, &SignedChain { chain, roots: root });
    let (authority, bundle) = loaded.map_err(SignerError::from)?;
    Ok((authority, bundle, None))
}

pub(super) fn issue_node_svid(ca: &IssuingCa, lifetime: Duration, now: Timestamp) -> Result<Svid, RegistryNodeError> {
    let (request, id) = (KeyRequest::generate()?, system::registry_id(ca.trust_domain()));
    let chain = ca.issue(request.der(), &id, lifetime, now)?;
    Ok(request.complete(chain)?)
}

/// Issues the operator's credentials, and writes them in the layout that the CLI reads.
pub(super) fn write_operator_credentials(
    config: &Config,
    authority: &IssuingCa,
    bundle: &TrustBundle,
    name: Option<&str>,
    now: Timestamp,
) -> Result<Svid, RegistryNodeError> {
    let (request, id) = (KeyRequest::generate()?, system::operator_id(authority.trust_domain()));
    let chain = authority.issue_named(request.der(), &id, name, OPERATOR_LIFETIME, now)?;
    let (svid, disk) = (request.complete(chain)?, NodeDataDir::new(&config.data_dir));
    svid.save(&disk.operator_dir())?;
    disk.write_operator_bundle(&bundle.pem())?;
    write_private_file(&disk.operator_dir(), "registry", &format!("{}\n", config.advertise.api))?;
    Ok(svid)
}

/// This node's Raft membership entry, from its configuration.
pub(crate) fn build_membership_entry(config: &Config) -> NodeAddresses {
    NodeAddresses {
        raft_address: config.advertise.raft.clone(),
        api_address: config.advertise.api.clone(),
        federation_address: config.advertise.federation.clone(),
        zone: config.node.zone.to_string(),
    }
}

/// Forms a single-node Raft group and commits the region's `Init` command.
async fn commit_init_command(
    config: &Config,
    authority: &IssuingCa,
    bundle: &TrustBundle,
    svid: Svid,
) -> Result<(), RegistryNodeError> {
    let identity = LocalIdentity::new(svid, [Arc::new(bundle.clone())])?;
    let (replica, tasks) = open_offline_replica(config, identity).await?;
    let written = async {
        replica.initialise(build_membership_entry(config)).await?;
        let command = CatalogCommand::Init {
            region: config.region.clone(),
            trust_domain: config.trust_domain.clone(),
            incarnation: Incarnation(fastrand::u64(1..)),
            bundle: bundle.clone(),
            authority: authority.to_record(),
        };
        replica.propose(command).await?.reply.into_result()?;
        // A new region has no older nodes, so start at the highest feature level.
        replica.propose(CatalogCommand::RaiseLevel(LEVEL)).await?;
        Ok(())
    }
    .await;
    let closed = close_offline_replica(replica, tasks).await;
    written.and(closed)
}

/// Opens the first node's replica without serving it.
pub(super) async fn open_offline_replica(
    config: &Config,
    identity: LocalIdentity,
) -> Result<(RaftReplica, TaskSupervisor), RegistryNodeError> {
    let (tasks, metrics) = (TaskSupervisor::new(Shutdown::default()), MetricsRegistry::default());
    let settings = config.replica_config(FIRST_NODE_ID);
    let replica = RaftReplica::open(settings, identity, Arc::new(NoopPublisher), &metrics, &tasks).await?;
    Ok((replica, tasks))
}

pub(super) async fn close_offline_replica(
    replica: RaftReplica,
    tasks: TaskSupervisor,
) -> Result<(), RegistryNodeError> {
    drop(replica);
    tasks.shutdown().trigger();
    Ok(tasks.join(CLOSE_WAIT).await?)
}
