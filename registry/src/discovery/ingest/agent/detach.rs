//! Ends a lease before its TTL: when its agent asks, or when the agent is gone and Kubernetes has deleted its pod.

use mesh::{model::Revision, runtime::clock};
use proto::registry::v1::agent_reply;
use tracing::{debug, info};

use super::{AgentSession, AgentStreams, LeaseEpoch, PodReporter};
use crate::{node::context::ApiResult, store::catalog::CatalogCommand};

impl AgentStreams {
    async fn detach(&self, lease: &LeaseEpoch) -> ApiResult<Revision> {
        let LeaseEpoch { lessee, epoch } = lease.clone();
        let committed = self.context.propose(CatalogCommand::Detach { lessee, epoch }).await?;
        self.leases.forget(lease);
        Ok(committed.revision)
    }
}

impl AgentSession {
    pub(super) async fn detach(&self) -> ApiResult<agent_reply::Kind> {
        let revision = self.agents.detach(self.require_lease()?).await?;
        Ok(agent_reply::Kind::CommittedRevision(revision.0))
    }

    pub(super) fn record_close(&self) {
        if let Some(lease) = &self.lease {
            let (ttl, now) = (self.agents.context.config.lease.ttl, clock::now().into_std());
            self.agents.leases.lock().record_close(lease, ttl, now);
        }
    }

    /// Closes the stream, and follows its pod for one more TTL. A sidecar that was killed could not detach, and another
    /// pod may get its address at once.
    pub(super) async fn detach_if_pod_is_deleted(self) {
        drop((self.out, self.taps));
        let (Some(lease), Some(PodReporter::Watching(mut pod))) = (self.lease, self.pod) else {
            return;
        };
        let context = &self.agents.context;
        let deletion = tokio::time::timeout(context.config.lease.ttl, pod.wait_until_deleted());
        let is_deleted = matches!(
            context.tasks.shutdown().run_until_triggered(deletion).await,
            Some(Ok(()))
        );
        let committed = context.replica.state().lease(&lease.lessee);
        if is_deleted && committed.is_some_and(|committed| committed.epoch == lease.epoch) {
            match self.agents.detach(&lease).await {
                Ok(revision) => info!(?lease, %revision, "ended the lease of a deleted pod"),
                Err(error) => debug!(?lease, %error, "cannot end the lease of a deleted pod; it will expire"),
            }
        }
    }
}
