//! A three-node etcd cluster on loopback with default durability, and a client for the few calls that are compared.

mod tls;

use std::{net::SocketAddr, path::Path, sync::Arc, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use lab::{
    PortBlock,
    child::{LoggedChild, die_with_parent},
};
use prost::Message;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Streaming, client::Grpc, codegen::http::uri::PathAndQuery, transport::Channel};
use tonic_prost::ProstCodec;

use self::tls::EtcdTls;
use crate::{load::StoreWriter, process};

const NODES: usize = 3;

pub(crate) struct EtcdCluster {
    nodes: Vec<LoggedChild>,
    _ports: PortBlock,
    leader: SocketAddr,
    tls: Option<Arc<EtcdTls>>,
}

impl EtcdCluster {
    /// Starts the cluster and waits for a leader. `plain` disables TLS, which the registry always uses.
    pub(crate) async fn start(dir: &Path, plain: bool) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let tls = if plain {
            None
        } else {
            Some(Arc::new(EtcdTls::generate(dir)?))
        };
        let scheme = if plain { "http" } else { "https" };
        let mut ports = PortBlock::reserve(NODES * 2).map_err(anyhow::Error::msg)?;
        let mut addresses = Vec::new();
        for _ in 0..NODES {
            let pair = (ports.take(), ports.take());
            addresses.push((pair.0.map_err(anyhow::Error::msg)?, pair.1.map_err(anyhow::Error::msg)?));
        }
        let peers = addresses.iter().enumerate();
        let peers: Vec<_> = peers
            .map(|(at, (_, peer))| format!("n{at}={scheme}://{peer}"))
            .collect();
        let mut nodes = Vec::new();
        for (at, (client, peer)) in addresses.iter().enumerate() {
            let data = dir.join(format!("n{at}"));
            let mut arguments = vec![
                ("--name", format!("n{at}")),
                ("--data-dir", data.display().to_string()),
                ("--listen-client-urls", format!("{scheme}://{client}")),
                ("--advertise-client-urls", format!("{scheme}://{client}")),
                ("--listen-peer-urls", format!("{scheme}://{peer}")),
                ("--initial-advertise-peer-urls", format!("{scheme}://{peer}")),
                ("--initial-cluster", peers.join(",")),
                ("--initial-cluster-state", "new".to_owned()),
                ("--log-level", "error".to_owned()),
            ];
            if !plain {
                arguments.extend(EtcdTls::command_line_flags(dir));
            }
            let mut command = die_with_parent("etcd");
            command.args(arguments.iter().map(|(name, value)| format!("{name}={value}")));
            nodes.push(LoggedChild::spawn(command, &data.with_extension("log"))?);
        }
        let clients: Vec<_> = addresses.iter().map(|(client, _)| *client).collect();
        let leader = find_leader(&clients, tls.as_ref()).await;
        nodes.iter_mut().try_for_each(LoggedChild::check_running)?;
        let leader = leader.with_context(|| format!("see the logs in {}", dir.display()))?;
        Ok(Self {
            nodes,
            _ports: ports,
            leader,
            tls,
        })
    }

    /// Total CPU time of all nodes, in seconds.
    pub(crate) fn cpu_seconds(&self) -> anyhow::Result<f64> {
        self.nodes
            .iter()
            .map(|node| process::read_cpu_seconds(node.pid()))
            .sum()
    }

    /// Opens `count` connections to the leader.
    pub(crate) async fn connect(&self, count: usize) -> anyhow::Result<Vec<Channel>> {
        let mut channels = Vec::new();
        for _ in 0..count {
            channels.push(connect_to_etcd(self.leader, self.tls.as_ref()).await?);
        }
        Ok(channels)
    }
}

async fn connect_to_etcd(to: SocketAddr, tls: Option<&Arc<EtcdTls>>) -> anyhow::Result<Channel> {
    let endpoint = Channel::from_shared(format!("http://{to}"))?.tcp_nodelay(true);
    let Some(tls) = tls.cloned() else {
        return Ok(endpoint.connect().await?);
    };
    let connector = tower::service_fn(move |_| {
        let tls = Arc::clone(&tls);
        async move { tls.connect(to).await.map_err(std::io::Error::other) }
    });
    Ok(endpoint.connect_with_connector(connector).await?)
}

async fn find_leader(clients: &[SocketAddr], tls: Option<&Arc<EtcdTls>>) -> anyhow::Result<SocketAddr> {
    for _ in 0..200 {
        for client in clients {
            let Ok(channel) = connect_to_etcd(*client, tls).await else {
                continue;
            };
            let reply: Result<EtcdStatusResponse, _> =
                send_unary_call(&channel, "/etcdserverpb.Maintenance/Status", EtcdStatusRequest {}).await;
            let is_leader = |status: &EtcdStatusResponse| {
                status.leader != 0
                    && status
                        .header
                        .as_ref()
                        .is_some_and(|header| header.member == status.leader)
            };
            if reply.is_ok_and(|status| is_leader(&status)) {
                return Ok(*client);
            }
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    anyhow::bail!("etcd has no leader after 20 s")
}

async fn send_unary_call<Q, A>(channel: &Channel, path: &'static str, request: Q) -> anyhow::Result<A>
where
    Q: Message + 'static,
    A: Message + Default + 'static,
{
    let mut client = Grpc::new(channel.clone());
    client.ready().await?;
    let codec = ProstCodec::<Q, A>::default();
    let reply = client
        .unary(Request::new(request), PathAndQuery::from_static(path), codec)
        .await?;
    Ok(reply.into_inner())
}

/// Writes values to a dedicated etcd key.
pub(crate) struct EtcdWriter {
    pub(crate) channel: Channel,
    pub(crate) key: String,
}

impl StoreWriter for EtcdWriter {
    async fn write(&mut self, value: &str) -> anyhow::Result<()> {
        let put = EtcdPutRequest {
            key: self.key.clone().into(),
            value: value.to_owned().into(),
        };
        let _: EtcdPutResponse = send_unary_call(&self.channel, "/etcdserverpb.KV/Put", put).await?;
        Ok(())
    }
}

/// An etcd watch stream for one key.
pub(crate) struct EtcdWatch {
    _requests: mpsc::Sender<EtcdWatchRequest>,
    replies: Streaming<EtcdWatchResponse>,
}

impl EtcdWatch {
    /// Starts a watch and returns once it is established.
    pub(crate) async fn start(channel: &Channel, key: &str) -> anyhow::Result<Self> {
        let (requests, outgoing) = mpsc::channel(1);
        let create = EtcdWatchCreate {
            key: key.to_owned().into(),
        };
        requests.send(EtcdWatchRequest { create: Some(create) }).await?;
        let mut client = Grpc::new(channel.clone());
        client.ready().await?;
        let codec = ProstCodec::<EtcdWatchRequest, EtcdWatchResponse>::default();
        let path = PathAndQuery::from_static("/etcdserverpb.Watch/Watch");
        let request = Request::new(ReceiverStream::new(outgoing));
        let mut replies = client.streaming(request, path, codec).await?.into_inner();
        let created = replies.message().await?.context("the watch was closed")?;
        anyhow::ensure!(created.created, "the first watch response did not confirm its creation");
        Ok(Self {
            _requests: requests,
            replies,
        })
    }

    /// Waits for the next batch of events and returns the newest value.
    pub(crate) async fn next(&mut self) -> anyhow::Result<String> {
        loop {
            let reply = self.replies.message().await?.context("the watch was closed")?;
            if let Some(value) = reply.events.last().and_then(|event| event.kv.as_ref()) {
                return Ok(String::from_utf8(value.value.to_vec())?);
            }
        }
    }
}

#[derive(Clone, PartialEq, Message)]
struct EtcdStatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct EtcdResponseHeader {
    #[prost(uint64, tag = "2")]
    member: u64,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdStatusResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<EtcdResponseHeader>,
    #[prost(uint64, tag = "4")]
    leader: u64,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdPutRequest {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdPutResponse {
    #[prost(message, optional, tag = "1")]
    header: Option<EtcdResponseHeader>,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdWatchCreate {
    #[prost(bytes = "bytes", tag = "1")]
    key: Bytes,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdWatchRequest {
    #[prost(message, optional, tag = "1")]
    create: Option<EtcdWatchCreate>,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdWatchResponse {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(message, repeated, tag = "11")]
    events: Vec<EtcdEvent>,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdEvent {
    #[prost(message, optional, tag = "2")]
    kv: Option<EtcdKeyValue>,
}

#[derive(Clone, PartialEq, Message)]
struct EtcdKeyValue {
    #[prost(bytes = "bytes", tag = "5")]
    value: Bytes,
}
