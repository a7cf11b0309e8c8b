//! What the benchmarks share: regions of real registry processes, agents and watchers over mutual TLS, and quantiles.

use std::{fmt::Display, net::SocketAddr, path::Path, pin::Pin, time::Duration};

use admin_client::rpc;
use anyhow::Context as _;
use lab::{LabRegion, LabSpec, LocalFederation, get, join_token};
use mesh::{
    identity::{ExpectedPeer, LocalIdentity, SystemRole},
    net::grpc::{self, ChannelTimeouts, ClientCredentials, MESSAGE_BYTES_MAX},
    ops::MetricsRegistry,
    renew::{ObtainIdentityOptions, obtain_identity},
    runtime::{Shutdown, TaskSupervisor, clock},
};
use proto::admin::v1::SetAccountRequest;
use proto::registry::v1::{
    self as pb, AgentMessage, AgentReply, EndpointState, agent_message, agent_reply, register_client::RegisterClient,
    watch_client::WatchClient, watch_request,
};
use tokio::{sync::mpsc, time::Sleep};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Streaming, transport::Channel};

/// The name of both the namespace and the service account of all benchmark workloads.
pub const NAMESPACE: &str = "bench";
/// Registry settings: limits that the benchmark never reaches, and leases that outlast the benchmark.
pub const SETTINGS: &str = "[limits]\nagents = 100000\nattaches_per_second = 100000\nconnections = 20000\n\
                        changes_per_caller = 10000000\ncalls_per_caller = 1000000\nhandshakes_per_source = 1000000\n\
                        newcomers_per_source = 20000\nstreams_per_connection = 100000\n\
                        unnamed_workloads = true\n\
                        [lease]\nttl = \"600s\"\ngrace = \"600s\"\n";

/// Configures regions of `nodes` registry nodes each, without starting them.
pub fn configure_bench_regions(
    executable: &Path,
    dir: &Path,
    regions: &[&str],
    nodes: usize,
) -> anyhow::Result<LocalFederation> {
    let spec = LabSpec {
        regions: regions.iter().map(|&name| name.to_owned()).collect(),
        nodes,
        workloads: 0,
        callers: Vec::new(),
        log: "warn".to_owned(),
        settings: SETTINGS.to_owned(),
        ..LabSpec::three_regions(executable.to_owned())
    };
    LocalFederation::plan(dir, &spec).map_err(anyhow::Error::msg)
}

/// Obtains a workload identity for the benchmark.
pub async fn issue_identity(region: &LabRegion, account: &str) -> anyhow::Result<LocalIdentity> {
    let admin = region.admin().await.map_err(anyhow::Error::msg)?;
    let token = join_token(&admin, NAMESPACE, account)
        .await
        .map_err(anyhow::Error::msg)?;
    let tasks = TaskSupervisor::new(Shutdown::default());
    Ok(obtain_identity(
        ObtainIdentityOptions::new(None, Some(token), Vec::new()),
        &tasks,
        &MetricsRegistry::default(),
    )
    .await?)
}

/// Obtains a workload identity that is allowed to serve the given services.
pub async fn issue_serving_identity(
    region: &LabRegion,
    serves: impl Iterator<Item = impl Display>,
) -> anyhow::Result<LocalIdentity> {
    grant_services(region, NAMESPACE, serves).await?;
    issue_identity(region, NAMESPACE).await
}

/// Allows the workloads of a service account to serve these services.
pub async fn grant_services(
    region: &LabRegion,
    account: &str,
    serves: impl Iterator<Item = impl Display>,
) -> anyhow::Result<()> {
    grant_services_in(region, NAMESPACE, account, serves).await
}

/// Like [`grant_services`], in another namespace.
pub async fn grant_services_in(
    region: &LabRegion,
    namespace: &str,
    account: &str,
    serves: impl Iterator<Item = impl Display>,
) -> anyhow::Result<()> {
    let admin = region.admin().await.map_err(anyhow::Error::msg)?;
    let (account, read) = (
        format!("{namespace}/{account}"),
        admin.read_options().unwrap_or_default(),
    );
    let accounts = rpc!(admin.list_accounts(read))
        .await
        .map_err(anyhow::Error::msg)?
        .accounts;
    let known = accounts.into_iter().filter(|known| known.account == account);
    let added = serves.map(|name| format!("{name}.{namespace}"));
    let request = SetAccountRequest {
        serves: known.flat_map(|known| known.serves).chain(added).collect(),
        account,
        weight_max: 0,
    };
    if !request.serves.is_empty() {
        rpc!(admin.set_account(request)).await.map_err(anyhow::Error::msg)?;
    }
    Ok(())
}

/// The API address of the leader.
pub async fn find_leader_address(region: &LabRegion) -> anyhow::Result<SocketAddr> {
    for _ in 0..200 {
        for node in &region.nodes {
            let metrics = get(node.http, "/metrics").await;
            let leads = |body: &[u8]| {
                String::from_utf8_lossy(body)
                    .lines()
                    .any(|line| line == "isthmus_raft_is_leader 1")
            };
            if metrics.is_ok_and(|(_, body)| leads(&body)) {
                return Ok(node.api);
            }
        }
        tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    }
    anyhow::bail!("{} has no leader after 20 s", region.name)
}

/// Opens `count` connections to a node.
pub async fn open_channels(to: SocketAddr, identity: &LocalIdentity, count: usize) -> anyhow::Result<Vec<Channel>> {
    let expect = ExpectedPeer::System(SystemRole::Registry, identity.trust_domain());
    let credentials = ClientCredentials::from(identity.clone());
    let mut channels = Vec::new();
    for _ in 0..count {
        channels.push(grpc::dial_grpc(&to.to_string(), &credentials, &expect, ChannelTimeouts::default()).await?);
    }
    Ok(channels)
}

/// Builds a service with HTTP on port 80.
pub fn build_service(name: String) -> pb::WorkloadService {
    let port = pb::Port {
        name: "http".to_owned(),
        number: 80,
        protocol: "http".to_owned(),
    };
    pb::WorkloadService {
        name,
        ports: vec![port],
        headless: false,
    }
}

/// Builds a workload with one service and the labels that a rollout gives it.
pub fn build_workload(id: String, service: &str) -> pb::Workload {
    let labels = [
        ("version", "v1.24.3".to_owned()),
        ("pod", format!("{id}-7d9f8b6c5-x2x9k")),
    ];
    pb::Workload {
        labels: labels.into_iter().map(|(key, value)| (key.to_owned(), value)).collect(),
        id,
        namespace: NAMESPACE.to_owned(),
        service_account: NAMESPACE.to_owned(),
        cluster: "bench-1".to_owned(),
        zone: "a".to_owned(),
        address: "10.1.2.3".to_owned(),
        inbound_port: 15006,
        services: vec![build_service(service.to_owned())],
        state: EndpointState::Ready.into(),
        weight: 100,
        ..pb::Workload::default()
    }
}

/// The registration stream of one simulated workload.
pub struct BenchAgent {
    workload: pb::Workload,
    out: mpsc::Sender<AgentMessage>,
    replies: Streaming<AgentReply>,
}

impl BenchAgent {
    /// Opens a registration stream and registers the workload.
    pub async fn attach(channel: &Channel, workload: pb::Workload) -> anyhow::Result<Self> {
        let (out, outgoing) = mpsc::channel(1);
        let mut client = RegisterClient::new(channel.clone());
        let kind = Some(agent_message::Kind::Attach(workload.clone()));
        out.send(AgentMessage { kind }).await?;
        let mut agent = Self {
            workload,
            out,
            replies: client.attach(ReceiverStream::new(outgoing)).await?.into_inner(),
        };
        agent.await_reply().await?;
        Ok(agent)
    }

    async fn send(&mut self, kind: agent_message::Kind) -> anyhow::Result<()> {
        Ok(self.out.send(AgentMessage { kind: Some(kind) }).await?)
    }

    async fn await_reply(&mut self) -> anyhow::Result<()> {
        let reply = self.replies.message().await?.context("the agent's stream was closed")?;
        anyhow::ensure!(
            matches!(
                reply.kind,
                Some(agent_reply::Kind::Attached(_) | agent_reply::Kind::CommittedRevision(_))
            ),
            "unexpected reply to an attach or state change"
        );
        Ok(())
    }

    /// Sends a heartbeat with traffic metrics.
    pub async fn report_traffic(&mut self, traffic: Vec<pb::Traffic>) -> anyhow::Result<()> {
        let heartbeat = pb::Heartbeat {
            traffic,
            ..pb::Heartbeat::default()
        };
        self.send(agent_message::Kind::Heartbeat(heartbeat)).await
    }

    /// Changes the state of the workload's endpoints; returns once it is committed.
    pub async fn set_state(&mut self, state: EndpointState) -> anyhow::Result<()> {
        let change = pb::StateChange { state: state.into() };
        self.send(agent_message::Kind::State(change)).await?;
        self.await_reply().await
    }

    /// Changes the `value` label; returns once it is committed.
    pub async fn set_label(&mut self, value: &str) -> anyhow::Result<()> {
        self.workload.labels.insert("value".to_owned(), value.to_owned());
        let attach = agent_message::Kind::Attach(self.workload.clone());
        self.send(attach).await?;
        self.await_reply().await
    }
}

/// Like a proxy, a simulated subscriber acknowledges an update after one to two times this delay.
const ACK_AFTER: Duration = Duration::from_secs(1);

/// The watch stream of one simulated subscriber.
pub struct BenchSubscriber {
    /// The pending acknowledgment and its timer.
    ack: Option<(pb::Ack, Pin<Box<Sleep>>)>,
    requests: mpsc::Sender<pb::WatchRequest>,
    updates: Streaming<pb::Update>,
}

impl BenchSubscriber {
    /// Watches one service, and returns once the initial snapshot has arrived.
    pub async fn subscribe(channel: &Channel, service: &str) -> anyhow::Result<Self> {
        let (requests, outgoing) = mpsc::channel(8);
        let interest = pb::Interest {
            services: vec![format!("{service}.{NAMESPACE}")],
            ..pb::Interest::default()
        };
        let start = pb::Start {
            interest: Some(interest),
            held: None,
            subscriber: "bench".to_owned(),
            ..pb::Start::default()
        };
        let start = watch_request::Kind::Start(start);
        requests.send(pb::WatchRequest { kind: Some(start) }).await?;
        let mut client = WatchClient::new(channel.clone()).max_decoding_message_size(MESSAGE_BYTES_MAX);
        let updates = client.subscribe(ReceiverStream::new(outgoing)).await?.into_inner();
        let mut watch = Self {
            ack: None,
            requests,
            updates,
        };
        while watch.next_update().await?.more {}
        Ok(watch)
    }

    /// Returns the next update, and sends acknowledgments as they become due.
    pub async fn next_update(&mut self) -> anyhow::Result<pb::Update> {
        loop {
            let due = async {
                match &mut self.ack {
                    Some((_, sleep)) => sleep.await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                update = self.updates.message() => {
                    let update = update?.context("the watch was closed")?;
                    let ack = pb::Ack { held: update.held, applied_at_ms: clock::wall().0 };
                    match &mut self.ack {
                        Some((pending, _)) => *pending = ack,
                        None => {
                            let after = ACK_AFTER.mul_f64(1.0 + fastrand::f64());
                            self.ack = Some((ack, Box::pin(tokio::time::sleep(after))));
                        }
                    }
                    return Ok(update);
                }
                () = due => {
                    let ack = self.ack.take().map(|(ack, _)| watch_request::Kind::Ack(ack));
                    self.requests.send(pb::WatchRequest { kind: ack }).await?;
                }
            }
        }
    }

    /// Waits for the next endpoint change, and returns that endpoint's `value` label.
    pub async fn next_changed_label(&mut self) -> anyhow::Result<String> {
        loop {
            let update = self.next_update().await?;
            for resource in update.upserts.into_iter().rev() {
                if let Some(pb::resource::Kind::Endpoint(mut endpoint)) = resource.kind
                    && let Some(value) = endpoint.labels.remove("value")
                {
                    return Ok(value);
                }
            }
        }
    }
}

pub fn compute_median(values: &[f64]) -> f64 {
    compute_quantile(values, 0.5)
}

/// Returns the quantile `share` of `values`, or NaN if there are none.
pub fn compute_quantile(values: &[f64], share: f64) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    let last = sorted.len().saturating_sub(1) as f64;
    let at = (last * share).round() as usize;
    sorted.get(at).copied().unwrap_or(f64::NAN)
}
