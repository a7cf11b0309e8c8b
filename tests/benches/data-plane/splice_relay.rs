//! A TCP relay that does nothing but splice: the least that a gateway's bulk transfers can cost with ordinary sockets.

use std::{fs, io, net::SocketAddr, path::Path};

use anyhow::Context as _;
use mesh::runtime::{ExitPolicy, TaskSupervisor};
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_setpipe_size, pipe_with, splice};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream},
    runtime::Builder,
};

use crate::{BenchContext, contender::ProxyBinary, load::connect_nodelay, process::PinnedProcess};

const PIPE_BYTES: usize = 256 * 1024;

/// Starts this program again as a relay from `listen` to `target`, on the proxies' core.
pub(crate) fn start(
    bench: &BenchContext,
    dir: &Path,
    listen: SocketAddr,
    target: SocketAddr,
) -> anyhow::Result<PinnedProcess> {
    let config = dir.join("splice-relay.txt");
    fs::write(&config, format!("{listen} {target}"))?;
    let program = ProxyBinary {
        path: std::env::current_exe()?,
        ..bench.programs[0].clone()
    };
    PinnedProcess::start(bench.cores.proxies, &program, &["--splice-relay"], &config)
}

/// Relays until the process is killed.
pub(crate) fn run(config: &Path) -> anyhow::Result<()> {
    let config = fs::read_to_string(config)?;
    let (listen, target) = config.split_once(' ').context("expected two addresses")?;
    let target: SocketAddr = target.parse()?;
    Builder::new_current_thread().enable_all().build()?.block_on(async {
        let (listener, tasks) = (TcpListener::bind(listen).await?, TaskSupervisor::default());
        loop {
            let (client, server) = (listener.accept().await?.0, connect_nodelay(target).await?);
            client.set_nodelay(true)?;
            tasks.spawn("relay", ExitPolicy::Ignore, async move {
                // The load generator notices a tunnel that ends.
                tokio::select! {
                    _ = splice_all(&client, &server) => {}
                    _ = splice_all(&server, &client) => {}
                }
            });
        }
    })
}

async fn splice_all(from: &TcpStream, to: &TcpStream) -> io::Result<()> {
    let (read, write) = pipe_with(PipeFlags::NONBLOCK)?;
    fcntl_setpipe_size(&write, PIPE_BYTES)?;
    let flags = SpliceFlags::MOVE | SpliceFlags::NONBLOCK;
    loop {
        let fill = || Ok(splice(from, None, &write, None, PIPE_BYTES, flags)?);
        let mut held = from.async_io(Interest::READABLE, fill).await?;
        if held == 0 {
            return Ok(());
        }
        while held > 0 {
            let drain = || Ok(splice(&read, None, to, None, held, flags)?);
            held -= to.async_io(Interest::WRITABLE, drain).await?;
        }
    }
}
