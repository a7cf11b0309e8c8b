//! The lab's network: a namespace per region, and a relay that carries packets between their TUN devices.

use std::{net::Ipv4Addr, sync::Arc};

use anyhow::Context;
use mesh::runtime::{ExitPolicy, TaskSupervisor, clock};
use parking_lot::Mutex;
use tappers::{Interface, linux::Tun};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::mpsc,
    time::{Instant, sleep_until},
};

use super::{
    link::{Impairment, Link},
    namespace::NetworkNamespace,
    topology::{Machine, Region},
};

/// Packets in transit per direction; further ones are dropped.
const PACKETS_MAX: usize = 16_384;

/// A packet and the time at which it arrives.
type DelayedPacket = (Instant, Vec<u8>);

/// Three regions and the links between them.
pub(super) struct WanNetwork {
    namespaces: Vec<Arc<NetworkNamespace>>,
    /// By source and destination. Guards the links only.
    links: Mutex<[[Link; 3]; 3]>,
}

impl WanNetwork {
    pub(super) async fn create(tasks: &TaskSupervisor) -> anyhow::Result<Arc<Self>> {
        let (mut namespaces, mut devices) = (Vec::new(), Vec::new());
        for region in Region::ALL {
            let namespace = NetworkNamespace::create()?;
            let device = namespace.enter(|| Tun::create_named(Interface::new("wan0")?));
            let device = device.context("cannot create a TUN device; check /dev/net/tun")?;
            device.set_nonblocking(true)?;
            let address = region.control_machine().address();
            namespace.run_ip("link set lo up").await?;
            namespace.run_ip("link set wan0 up").await?;
            namespace.run_ip(&format!("address add {address}/8 dev wan0")).await?;
            namespaces.push(Arc::new(namespace));
            #[expect(
                deprecated,
                reason = "sound for a type that owns its descriptor; the replacement is unsafe"
            )]
            let device = AsyncFd::new(device)?;
            devices.push(Arc::new(device));
        }
        let links = Mutex::new(Region::ALL.map(|from| Region::ALL.map(|to| Link::new(from.round_trip(to) / 2))));
        let network = Arc::new(Self { namespaces, links });
        for from in Region::ALL {
            let queues = Region::ALL.map(|to| {
                let (sender, receiver) = mpsc::channel(PACKETS_MAX);
                let device = Arc::clone(&devices[to.index()]);
                tasks.spawn("wan-deliver", ExitPolicy::StopProcess, deliver(receiver, device));
                sender
            });
            let relay = Arc::clone(&network).relay(from, Arc::clone(&devices[from.index()]), queues);
            tasks.spawn("wan-relay", ExitPolicy::StopProcess, relay);
        }
        Ok(network)
    }

    pub(super) fn namespace(&self, region: Region) -> &Arc<NetworkNamespace> {
        &self.namespaces[region.index()]
    }

    pub(super) fn impair(&self, from: Region, to: Region, impairment: Impairment) {
        self.links.lock()[from.index()][to.index()].impairment = impairment;
    }

    /// Makes a machine's address reachable.
    pub(super) async fn connect(&self, machine: Machine) -> anyhow::Result<()> {
        // With a source address of their own, callers keep sending after the machine is gone.
        let source = machine.region.control_machine().address();
        let arguments = format!("route replace local {} dev lo src {source}", machine.address());
        self.namespace(machine.region).run_ip(&arguments).await
    }

    /// Turns a machine's address into a black hole: its packets then go to the relay, which drops them.
    pub(super) async fn disconnect(&self, machine: Machine) -> anyhow::Result<()> {
        let arguments = format!("route delete local {} dev lo", machine.address());
        self.namespace(machine.region).run_ip(&arguments).await
    }

    async fn relay(self: Arc<Self>, from: Region, device: Arc<AsyncFd<Tun>>, queues: [mpsc::Sender<DelayedPacket>; 3]) {
        let mut buffer = vec![0; 2048];
        while let Ok(length) = device.async_io(Interest::READABLE, |tun| tun.recv(&mut buffer)).await {
            let packet = &buffer[..length];
            let Some(to) = destination(packet).filter(|to| *to != from) else {
                continue;
            };
            let now = clock::now().into_std();
            let arrival = self.links.lock()[from.index()][to.index()].schedule(now, packet, fastrand::f64);
            if let Some(arrival) = arrival {
                // A full queue drops the packet.
                let _ = queues[to.index()].try_send((Instant::from_std(arrival), packet.to_vec()));
            }
        }
    }
}

async fn deliver(mut packets: mpsc::Receiver<DelayedPacket>, device: Arc<AsyncFd<Tun>>) {
    while let Some((arrival, packet)) = packets.recv().await {
        // Packets come in bursts, and only the first of a burst needs a timer.
        if arrival > clock::now() {
            sleep_until(arrival).await;
        }
        // A packet that the kernel rejects is lost.
        let _ = device.get_ref().send(&packet);
    }
}

fn destination(packet: &[u8]) -> Option<Region> {
    let address: [u8; 4] = packet.get(16..20)?.try_into().ok()?;
    Region::of_address(Ipv4Addr::from(address)).filter(|_| packet[0] >> 4 == 4)
}
