//! Starts a real proxy process.

use std::{path::Path, time::Duration};

use bench::NAMESPACE;
use lab::{
    LabRegion, PortBlock,
    child::{LoggedChild, die_with_parent},
    join_token,
};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
};

use crate::RegistryBenchArgs;

const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// A real proxy process that has called some services.
pub(crate) struct SubscribedProxy {
    pub(crate) child: LoggedChild,
    _ports: PortBlock,
}

impl SubscribedProxy {
    pub(crate) async fn start(
        args: &RegistryBenchArgs,
        region: &LabRegion,
        dir: &Path,
        called: impl IntoIterator<Item = String>,
    ) -> anyhow::Result<Self> {
        std::fs::create_dir_all(dir)?;
        let mut ports = PortBlock::reserve(8).map_err(anyhow::Error::msg)?;
        let mut port = || ports.take().map_err(anyhow::Error::msg);
        let (outbound, inbound, dns) = (port()?, port()?, port()?);
        let (ready, metrics, pages) = (port()?, port()?, port()?);
        let admin = region.admin().await.map_err(anyhow::Error::msg)?;
        let token = dir.join("proxy.token");
        std::fs::write(
            &token,
            join_token(&admin, NAMESPACE, "caller")
                .await
                .map_err(anyhow::Error::msg)?,
        )?;
        let file = dir.join("proxy.toml");
        let text = format!(
            "region = \"{0}\"\ncluster = \"{0}\"\nzone = \"a\"\nregistry = [\"{1}\"]\ndata_dir = {2:?}\n\
             [workload]\nid = \"caller\"\nnamespace = \"{NAMESPACE}\"\nservice_account = \"caller\"\naddress = \"127.0.0.1\"\n\
             [identity]\ntoken_file = {token:?}\n[outbound]\nlisten = \"{outbound}\"\n[inbound]\nlisten = \"{inbound}\"\n\
             [dns]\nlisten = \"{dns}\"\n[admin]\nready = \"{ready}\"\nmetrics = \"{metrics}\"\npages = \"{pages}\"\n",
            region.name,
            region.nodes[0].api,
            dir.join("proxy"),
        );
        std::fs::write(&file, text)?;
        let mut command = die_with_parent(args.executable()?);
        command.args(["proxy", "--log", "warn", "--config"]).arg(file);
        let mut child = LoggedChild::spawn(command, &dir.join("proxy.log"))?;
        child.wait_ready(pages, "/ready", WAIT_TIMEOUT).await?;
        for service in called {
            // The request fails because no endpoint responds, but it makes the proxy subscribe to the service.
            let mut call = TcpStream::connect(outbound).await?;
            let head = format!("GET / HTTP/1.1\r\nhost: {service}\r\nconnection: close\r\n\r\n");
            call.write_all(head.as_bytes()).await?;
            let mut response = String::new();
            call.read_to_string(&mut response).await?;
            anyhow::ensure!(
                !response.contains("unknown-service"),
                "{service} is unknown: {response}"
            );
        }
        Ok(Self { child, _ports: ports })
    }
}
