//! `isthmus.registry.v1.RateLimits`: counts small rate limits, and those that span regions. The leader of a limit's home
//! region counts for all proxies. While it is unreachable, each region's leader counts for its own.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mesh::{
    identity::{ExpectedPeer, SystemRole, TrustDomain},
    model::{Namespace, ObjectId, RegionId, WorkloadId},
    net::grpc::{ChannelTimeouts, ClientCredentials, GrpcCaller, connect_any_node},
    quota::{REPORTED_MAX, build_creator, exact::CHECKS_MAX, hash_text},
    rules::access::ROOT_NAMESPACES,
    runtime::clock,
};
use parking_lot::Mutex;
use proto::registry::v1::{
    CountLimitsReply, CountLimitsRequest, LimitCheck,
    rate_limits_client::RateLimitsClient,
    rate_limits_server::{RateLimits, RateLimitsServer},
};
use serde_json::Value;
use tokio::time::Instant;
use tonic::{Request, Response, Status, transport::Channel};
use tracing::debug;

use crate::{
    federation::authenticate_peer,
    identity::authz::CallerRole,
    node::context::NodeContext,
    store::{
        catalog::{CatalogState, WorkloadAccount},
        raft::LeaderState,
        transient::quota::{
            QuotaCoordinator, RateLimitKey, UsageSample,
            exact::{ExactLimitTables, LimitScope},
        },
    },
};

/// Fits the largest batch.
const REQUEST_BYTES_MAX: usize = 32 * 1024;
/// Includes connecting to a distant region, and leaves time to respond within the 2 s that a proxy waits.
const HOME_TIMEOUT: Duration = Duration::from_millis(1_500);
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a registry that did not respond is skipped, so that calls do not each wait for it.
const RETRY_DELAY: Duration = Duration::from_secs(2);

#[derive(Clone)]
enum ForwardingLink {
    Open(Channel),
    FailedAt(Instant),
}

pub(crate) struct RateLimitApi {
    context: Arc<NodeContext>,
    began: Instant,
    /// Used only on the leader. A leaf lock.
    tables: Mutex<ExactLimitTables>,
    /// The link to the leader and to each home region, with the addresses that it was made for. A leaf lock.
    links: Mutex<BTreeMap<RegionId, (Vec<String>, ForwardingLink)>>,
}

/// Clones share their counters.
pub(crate) fn serve_rate_limits(context: &Arc<NodeContext>) -> RateLimitsServer<RateLimitApi> {
    let api = RateLimitApi {
        context: Arc::clone(context),
        began: clock::now(),
        tables: Mutex::default(),
        links: Mutex::default(),
    };
    RateLimitsServer::new(api).max_decoding_message_size(REQUEST_BYTES_MAX)
}

#[tonic::async_trait]
impl RateLimits for RateLimitApi {
    async fn count(&self, request: Request<CountLimitsRequest>) -> Result<Response<CountLimitsReply>, Status> {
        let (context, caller) = (&self.context, GrpcCaller::from_request(&request).cloned());
        let (mut request, own) = (request.into_inner(), &context.config.region);
        let (role, account) = self.authorize(caller.as_ref(), &mut request)?;
        let reply = match context.replica.leader_state() {
            LeaderState::Me => {
                let from_home = self.forward_to_home(&account, &request).await;
                Some(from_home.unwrap_or_else(|| self.count_here(&account, request)))
            }
            // Forward only once: nodes can disagree about the leader.
            LeaderState::Other(_, node) if role != CallerRole::Registry => {
                let (domain, addresses) = (context.trust_domain.clone(), vec![node.api_address.clone()]);
                self.forward(own, domain, addresses, &request, LEADER_TIMEOUT).await
            }
            _ => None,
        };
        reply
            .map(Response::new)
            .ok_or_else(|| Status::unavailable("the leader is unreachable; try again"))
    }
}

impl RateLimitApi {
    /// Returns the account that the caller counts for, and replaces what a workload claims about itself.
    fn authorize(
        &self,
        caller: Option<&GrpcCaller>,
        request: &mut CountLimitsRequest,
    ) -> Result<(CallerRole, WorkloadAccount), Status> {
        if request.checks.len() > CHECKS_MAX || request.usage.len() > REPORTED_MAX {
            return Err(Status::invalid_argument(
                "too many checks or usage reports; send several requests",
            ));
        }
        let (state, own) = (self.context.replica.state(), &self.context.config.region);
        let id = caller.and_then(|it| it.id.as_ref());
        let role = CallerRole::from_identity(id, &self.context.trust_domain);
        if role == CallerRole::Workload {
            let names = id.and_then(|id| id.workload());
            request.account = names
                .map(|(namespace, name)| format!("{namespace}/{name}"))
                .unwrap_or_default();
        }
        let account = request
            .account
            .parse::<WorkloadAccount>()
            .map_err(|error| Status::invalid_argument(format!("account: {error}")))?;
        match role {
            CallerRole::Registry => {}
            CallerRole::Workload => {
                let replica = request.replica.parse::<WorkloadId>().ok();
                let hold = replica.as_ref().and_then(|id| state.workload(id));
                if hold.is_none_or(|it| WorkloadAccount::from_lease(&it.lease) != account) {
                    request.usage.clear();
                }
                // Workload IDs are unique only within a region.
                request.replica = format!("r{:x}", hash_text(&format!("{own} {}", request.replica)));
            }
            _ => {
                authenticate_peer(caller, &state)?;
                if find_home_region(&state, &account, &request.object).as_ref() != Some(own) {
                    return Err(Status::failed_precondition(format!(
                        "object: no such limit has homeRegion {own}; apply it there too"
                    )));
                }
                // Whichever clients and replicas a peer names, they use that peer's share of each table.
                let peer = id.map_or(0, |id| hash_text(id.trust_domain().as_str()));
                request.replica = QuotaCoordinator::name_peer_replica(peer, &request.replica);
                for check in &mut request.checks {
                    check.creator = build_creator(peer, check.creator);
                }
            }
        }
        Ok((role, account))
    }

    fn count_here(&self, account: &WorkloadAccount, mut request: CountLimitsRequest) -> CountLimitsReply {
        let scope = if request.object.is_empty() {
            LimitScope::Region
        } else {
            LimitScope::Mesh
        };
        for check in &mut request.checks {
            check.name = compute_check_key(check, &request.object);
        }
        let replica = request.replica.parse::<WorkloadId>().ok();
        let caps = request.usage.iter_mut().map(|usage| {
            // As for checks, but the key already includes the rate.
            usage.name = hash_text(&format!("{} {}", usage.name, request.object));
            let key = RateLimitKey::for_account(account.clone(), usage)?;
            let sample = UsageSample::new(usage.used, usage.refused, usage.over_ms);
            self.context
                .replica
                .quota_coordinator()
                .record_usage(key, replica.as_ref()?, sample)
        });
        let caps = caps.map(|cap: Option<f64>| cap.unwrap_or(0.0)).collect();
        let mut tables = self.tables.lock();
        let waits_ms = tables.admit((account.clone(), scope), &request.checks, self.began.elapsed());
        let overflows = std::mem::take(&mut tables.overflows);
        self.context.replica.quota_coordinator().count_overflows(overflows);
        CountLimitsReply { waits_ms, caps }
    }

    /// Returns `None` if this region has to count.
    async fn forward_to_home(
        &self,
        account: &WorkloadAccount,
        request: &CountLimitsRequest,
    ) -> Option<CountLimitsReply> {
        let (home, domain, addresses) = {
            let state = self.context.replica.state();
            let home = find_home_region(&state, account, &request.object)?;
            let peer = &state.peer(&home)?.record;
            (home, peer.bundle.trust_domain().to_owned(), peer.addresses.clone())
        };
        if !self.context.federation.status(&home).connected {
            return None;
        }
        self.forward(&home, domain, addresses, request, HOME_TIMEOUT).await
    }

    async fn forward(
        &self,
        region: &RegionId,
        domain: TrustDomain,
        addresses: Vec<String>,
        request: &CountLimitsRequest,
        timeout: Duration,
    ) -> Option<CountLimitsReply> {
        let known = self
            .links
            .lock()
            .get(region)
            .filter(|it| it.0 == addresses)
            .map(|it| it.1.clone());
        let open = match known {
            Some(ForwardingLink::Open(channel)) => Some(channel),
            Some(ForwardingLink::FailedAt(at)) if at.elapsed() < RETRY_DELAY => return None,
            _ => None,
        };
        let exchange = async {
            let channel = match open {
                Some(channel) => channel,
                None => {
                    let own = ClientCredentials::from(self.context.identity.clone());
                    let expect = ExpectedPeer::System(SystemRole::Registry, domain);
                    connect_any_node(&addresses, &own, &expect, ChannelTimeouts::default())
                        .await
                        .ok()?
                }
            };
            let mut client = RateLimitsClient::new(channel.clone());
            match client.count(request.clone()).await {
                Ok(reply) => Some((ForwardingLink::Open(channel), Some(reply.into_inner()))),
                Err(status) => {
                    debug!(%region, error = status.message(), "cannot forward rate limit usage");
                    // One undeclared limit must not suspend the others.
                    let is_usable = status.code() == tonic::Code::FailedPrecondition;
                    is_usable.then_some((ForwardingLink::Open(channel), None))
                }
            }
        };
        let result = tokio::time::timeout(timeout, Box::pin(exchange)).await.ok().flatten();
        let (link, reply) = result.unwrap_or_else(|| (ForwardingLink::FailedAt(clock::now()), None));
        self.links.lock().insert(region.clone(), (addresses, link));
        reply
    }
}

/// Binds a counter to the object that was authorized and to its rate, so that a peer can neither name the counters of
/// another object nor set the rate for other callers.
fn compute_check_key(check: &LimitCheck, object: &str) -> u64 {
    let (requests, seconds, burst) = (check.requests, check.seconds, check.burst);
    hash_text(&format!("{} {requests} {seconds} {burst} {object}", check.name))
}

/// Returns the home region according to this region's own copy of `object`, if that can apply to `account`.
fn find_home_region(state: &CatalogState, account: &WorkloadAccount, object: &str) -> Option<RegionId> {
    let (namespace, name) = object.strip_prefix("RequestLimit ")?.split_once('/')?;
    if namespace != account.namespace.as_str() && !ROOT_NAMESPACES.contains(&namespace) {
        return None;
    }
    let id = ObjectId::new(
        "RequestLimit",
        Namespace::parse(namespace).ok()?,
        name,
        state.region()?.clone(),
    )
    .ok()?;
    let body: Value = serde_json::from_str(state.object_body(&id)?).ok()?;
    body["spec"]["homeRegion"].as_str()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use mesh::quota::exact::ExactCounters;

    use super::*;

    #[test]
    fn check_with_another_rate_does_not_lift_a_limit() {
        let mut table = ExactCounters::new(10);
        let admitted = [u32::MAX, 1, 1].map(|burst| {
            let mut check = LimitCheck {
                name: 1,
                requests: 1,
                seconds: 60,
                burst,
                creator: 0,
            };
            check.name = compute_check_key(&check, "RequestLimit shop/login");
            table.admit(&check, Duration::ZERO).is_ok()
        });
        assert_eq!(admitted, [true, true, false]);
    }
}
