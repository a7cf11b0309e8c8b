//! Runs HAProxy and Envoy with one thread each, configured to do the same work as Isthmus.

mod envoy;
mod haproxy;

use std::{fs, net::SocketAddr, path::Path, time::Duration};

use lab::PortBlock;
use tokio::net::TcpStream;

use crate::{
    backend::BenchBackend,
    contender::{ProxyBinary, ProxyImplementation},
    pki,
    process::PinnedProcess,
};

/// How long HAProxy or Envoy may take to start listening.
const LISTEN_TIMEOUT: Duration = Duration::from_secs(20);

/// The listen addresses of a sidecar pair and its backend.
pub(crate) struct SidecarPairAddrs {
    pub(crate) http: SocketAddr,
    pub(crate) grpc: SocketAddr,
    inbound_http: SocketAddr,
    inbound_grpc: SocketAddr,
    application_http: SocketAddr,
    application_grpc: SocketAddr,
}

/// A gateway's listen address and routes.
pub(crate) struct GatewayRoutes {
    pub(crate) listen: SocketAddr,
    /// Upstream address by SNI.
    pub(crate) routes: Vec<(String, SocketAddr)>,
}

/// Starts a sidecar pair in front of the backend. The client-side process is returned first.
pub(crate) async fn start_baseline_pair(
    program: &ProxyBinary,
    core: usize,
    dir: &Path,
    ports: &mut PortBlock,
    backend: &BenchBackend,
) -> anyhow::Result<(SidecarPairAddrs, [PinnedProcess; 2])> {
    fs::create_dir_all(dir)?;
    let dir = dir.canonicalize()?;
    pki::write_certificates(&dir)?;
    let mut port = || ports.take().map_err(anyhow::Error::msg);
    let plan = SidecarPairAddrs {
        http: port()?,
        grpc: port()?,
        inbound_http: port()?,
        inbound_grpc: port()?,
        application_http: backend.http,
        application_grpc: backend.grpc,
    };
    let (caller, callee) = match program.contender {
        ProxyImplementation::Envoy => (
            envoy::build_client_config(&plan, &dir).to_string(),
            envoy::build_server_config(&plan, &dir).to_string(),
        ),
        _ => (
            haproxy::render_client_config(&plan, &dir),
            haproxy::render_server_config(&plan, &dir),
        ),
    };
    let mut callee = start_baseline_proxy(program, core, &dir, "callee", &callee)?;
    let mut caller = start_baseline_proxy(program, core, &dir, "caller", &caller)?;
    wait_until_listening(&mut callee, plan.inbound_grpc).await?;
    wait_until_listening(&mut caller, plan.grpc).await?;
    Ok((plan, [caller, callee]))
}

pub(crate) async fn start_gateway(
    program: &ProxyBinary,
    core: usize,
    dir: &Path,
    plan: &GatewayRoutes,
) -> anyhow::Result<PinnedProcess> {
    fs::create_dir_all(dir)?;
    let text = match program.contender {
        ProxyImplementation::Envoy => envoy::build_gateway_config(plan).to_string(),
        _ => haproxy::render_gateway_config(plan),
    };
    let mut gateway = start_baseline_proxy(program, core, &dir.canonicalize()?, "gateway", &text)?;
    wait_until_listening(&mut gateway, plan.listen).await?;
    Ok(gateway)
}

fn start_baseline_proxy(
    program: &ProxyBinary,
    core: usize,
    dir: &Path,
    name: &str,
    settings: &str,
) -> anyhow::Result<PinnedProcess> {
    let (ending, arguments): (_, &[&str]) = match program.contender {
        ProxyImplementation::Envoy => ("json", &lab::envoy::ARGUMENTS),
        _ => ("cfg", &["-db", "-f"]),
    };
    let file = dir.join(format!("{name}.{ending}"));
    fs::write(&file, settings)?;
    PinnedProcess::start(core, program, arguments, &file)
}

async fn wait_until_listening(process: &mut PinnedProcess, at: SocketAddr) -> anyhow::Result<()> {
    process.child.wait_for(LISTEN_TIMEOUT, || TcpStream::connect(at)).await
}
