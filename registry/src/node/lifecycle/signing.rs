//! Has the configured signer sign the issuing certificate: when the region is created, to move an existing region, and
//! before expiry. The request and the last error are in the catalog, so a new leader continues and every node reports.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::TrustBundle,
    model::Timestamp,
    ops::format_error_chain,
    runtime::{ExitPolicy, ExponentialBackoff, clock},
};
use tracing::{info, warn};

use super::RegistryNodeError;
use crate::{
    config::Config,
    identity::authority::{
        CaSigner, IssuingCa, SignedChain, SignerError,
        external::{self, ChainError},
    },
    node::context::NodeContext,
    store::catalog::{CatalogState, EXTERNAL_CA_LEVEL, NextRoot, RotateStep},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A rejected certificate stays in the CA's database, so failures are not retried quickly.
const RETRY_MAX: Duration = Duration::from_secs(300);
/// How long a new region waits for approval, like the chart's startup probe.
const APPROVAL_WAIT: Duration = Duration::from_secs(24 * 3600);
/// Errors quote the signer.
const ERROR_CHARS_MAX: usize = 512;

impl From<ChainError> for SignerError {
    fn from(error: ChainError) -> Self {
        Self::Failed(format_error_chain(&error))
    }
}

/// A signer with the lifetime to ask it for.
pub(crate) struct ConfiguredSigner {
    client: Arc<dyn CaSigner>,
    lifetime: Duration,
}

impl ConfiguredSigner {
    /// `None` without `[signer]`. Fails if the environment has no client for it.
    pub(crate) fn new(config: &Config, client: Option<Arc<dyn CaSigner>>) -> Result<Option<Self>, RegistryNodeError> {
        let Some(signer) = &config.signer else { return Ok(None) };
        let missing = || SignerError::Failed("[signer.cert_manager] needs `isthmus registry --kubernetes`".to_owned());
        Ok(Some(Self {
            client: client.ok_or_else(missing)?,
            lifetime: signer.lifetime,
        }))
    }

    /// Obtains the CA of a new region.
    pub(super) async fn sign_first(&self, config: &Config) -> Result<(IssuingCa, TrustBundle), SignerError> {
        let request = config.external_ca(clock::wall()).create_request(None)?;
        let deadline = clock::now() + APPROVAL_WAIT;
        let signed = loop {
            match self.client.sign(&request.pem, self.lifetime).await {
                Err(SignerError::Pending(reason)) if clock::now() < deadline => info!(reason, "waiting for the signer"),
                result => break result?,
            }
            tokio::time::sleep(CHECK_INTERVAL).await;
        };
        Ok(config.external_ca(clock::wall()).first_ca(&request.key, &signed)?)
    }

    pub(crate) fn start(self, context: &Arc<NodeContext>) {
        context
            .tasks
            .spawn_until_shutdown("signer", ExitPolicy::StopProcess, self.run(Arc::clone(context)));
    }

    async fn run(self, context: Arc<NodeContext>) {
        let mut backoff = ExponentialBackoff::new(CHECK_INTERVAL, RETRY_MAX.min(self.lifetime / 30));
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            match self.advance(&context).await {
                Ok(()) => backoff.reset(),
                Err(SignerError::Pending(reason)) => info!(reason, "waiting for the signer"),
                Err(SignerError::Failed(error)) => {
                    warn!(error, "issuing certificate not signed; retrying");
                    tokio::time::sleep(backoff.next_wait()).await;
                }
            }
        }
    }

    /// On the leader, creates a request if one is needed, or submits the pending one.
    async fn advance(&self, context: &NodeContext) -> Result<(), SignerError> {
        let state = context.replica.state();
        if !context.replica.position().is_leader || state.level() < EXTERNAL_CA_LEVEL {
            return Ok(());
        }
        let Some(request) = state.signing_request() else {
            let now = context.replica.clock_guard().plausible_time().unwrap_or_default();
            let current = external::renewable_authority(&state);
            if current.is_some_and(|record| !external::is_renewal_due(record, now)) {
                return Ok(());
            }
            let request = context.config.external_ca(context.now()).create_request(current)?;
            return propose(
                context,
                RotateStep::Request {
                    request,
                    replace: false,
                },
            )
            .await;
        };
        let result = self.sign_and_import(context, &request.pem).await;
        if let Err(error) = &result {
            let line = error.to_string().split_whitespace().collect::<Vec<_>>().join(" ");
            let line: String = line.chars().take(ERROR_CHARS_MAX).collect();
            if line != request.error {
                propose(context, RotateStep::Fail(line)).await?;
            }
        }
        result
    }

    async fn sign_and_import(&self, context: &NodeContext, request: &str) -> Result<(), SignerError> {
        let signed = self.client.sign(request, self.lifetime).await?;
        let next = check_signed(&context.config, &context.replica.state(), &signed, context.now())?;
        let until = next.authority.not_after.0;
        propose(context, RotateStep::Import(next)).await?;
        info!(until, "issuing certificate signed");
        Ok(())
    }
}

/// Also rejects a renewal that gains no time, which would hide that the signer's own certificate is running out.
fn check_signed(
    config: &Config,
    state: &CatalogState,
    signed: &SignedChain,
    now: Timestamp,
) -> Result<NextRoot, SignerError> {
    let next = config.external_ca(now).check_import(state, signed)?;
    let new = &next.authority;
    let due = state
        .newest_authority()
        .filter(|old| old.key == new.key && external::is_renewal_due(old, now));
    if external::is_renewal_due(new, now) || due.is_some_and(|old| new.not_after <= old.not_after) {
        let text = "the new chain expires too soon to count as a renewal; renew the signer's own certificate";
        return Err(SignerError::Failed(text.to_owned()));
    }
    Ok(next)
}

async fn propose(context: &NodeContext, step: RotateStep) -> Result<(), SignerError> {
    let committed = Box::pin(context.propose(step.into_command())).await;
    committed
        .map(drop)
        .map_err(|error| SignerError::Failed(error.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::authority::external::testing::{CompanyCa, DAY, ExternalCaRegion, set_validity};

    #[test]
    fn renewal_under_an_expiring_root_is_an_error() {
        let root = CompanyCa::root(|params| set_validity(params, -1, 30));
        let mut region = ExternalCaRegion::moved_to("eu", &root);
        let signed = root.sign(&region.request(), |params| set_validity(params, 24, 100));
        let check = |now| check_signed(&region.config, &region.catalog.state, &signed, now);
        let error = check(clock::wall().plus(25 * DAY)).unwrap_err().to_string();
        assert!(error.contains("signer's own certificate"), "{error}");
    }
}
