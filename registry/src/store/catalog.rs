//! The catalog: the deterministic state machine that Raft replicates. Pure: no tokio, clock, random numbers or sockets.
//!
//! A state is immutable to readers and cheap to clone, because its persistent maps share everything that did not
//! change. Deterministic, no I/O.

mod account;
mod apply;
mod batch;
mod change;
mod command;
pub(crate) mod cutoff;
pub mod digest;
mod digest_update;
mod direct;
mod drill_run;
mod edge_gateway;
mod effects;
mod endpoint_counts;
mod entry;
mod finding;
mod history;
mod intern;
mod lease;
mod level;
pub(crate) mod level_2;
pub(crate) mod limits;
pub mod merge;
mod object;
mod oidc;
mod part;
mod publish;
mod query;
mod record;
mod record_key;
mod revocation;
mod rotation;
pub(crate) mod shared_admin;
mod state;
mod tags;
#[cfg(test)]
pub(crate) mod testing;
#[cfg(test)]
pub(crate) mod tests;
mod trust_domain;
mod visible;

pub use account::{AccountGrant, WEIGHT_MAX_DEFAULT, WorkloadAccount};
pub use batch::CommandBatch;
pub use change::{AppliedBatch, ResourceChange};
pub use command::{
    CatalogCommand, CommandRejection, CommandReply, FailoverDrill, ImportSet, PeerRecord, RevocationChange,
    TokenDigest, TokenGrant, TokenRecord,
};
pub use direct::{DirectEndpointChange, DirectEndpointRecord, DirectSetKey};
pub use drill_run::{DrillPhase, DrillRunRecord, DrillRunState};
pub(crate) use effects::parse_drill_effect;
pub(crate) use entry::OidcIssuerRecord;
pub use entry::{GatewayLeaseRecord, PeerImportState, ServiceDefinition, WorkloadLeaseRecord};
pub use finding::{DigestCheckpoint, DivergenceFinding, DivergenceSubject};
pub(crate) use history::HistoryRecord;
#[doc(hidden)]
pub use history::{HistoryChange, RestoreStage};
pub use lease::{GatewayLease, LeaseHolderId, WorkloadLease, WorkloadService};
pub use level::*;
pub(crate) use object::APPLY_SET_KIND;
pub use object::{OBJECTS_MAX, ObjectChange, ObjectGeneration, ObjectHistory};
pub use publish::{CatalogPublisher, NoopPublisher, PublishedEntry};
use query::SELECTOR;
pub use record::{CatalogLoader, RecordError};
pub(crate) use revocation::RevocationRecord;
pub use rotation::{AuthorityRecord, NextRoot, RootRotation, RotateStep, RotationStage, SigningRequest};
pub use state::CatalogState;
pub use trust_domain::{BundleEndpoint, TrustDomainRecord};

#[doc(hidden)]
pub use crate::compat::catalog::*;
