//! Logs each tunnel: in the access log, and at debug level to the `tunnel` target. Costs nothing when both are off.

use std::{net::IpAddr, sync::Arc};

use mesh::{
    identity::{
        sni::{ALPN_FROM, MeshSni},
        system,
    },
    model::{Labels, Namespace, RegionId, View},
    net::{
        copy::{RelayOutcome, TcpRelay},
        hello::ClientHelloInfo,
        service_dialer::ServiceDialer,
    },
    ops::MetricsRegistry,
    rules::telemetry::TelemetrySpec,
    runtime::{ExitPolicy, TaskSupervisor, clock},
    subscribe::ViewReader,
    telemetry::{AccessLog, ConnectionEnd, ConnectionLog, EnvLookup, otlp::OtlpAttributes},
};
use tokio::time::Instant;
use tracing::{Level, debug, enabled};

use crate::config::Config;

/// Starts the access log, which follows the region-wide Telemetry object.
pub(crate) fn spawn_access_log(
    config: &Config,
    variable: EnvLookup,
    mut views: ViewReader,
    metrics: &MetricsRegistry,
    tasks: &TaskSupervisor,
) -> Arc<AccessLog> {
    let mut resource = OtlpAttributes::for_resource();
    resource.add_string("service.name", "eastwest-gateway");
    resource.add_string("service.instance.id", config.id.as_str());
    resource.add_string("cloud.region", config.region.as_str());
    let log = AccessLog::spawn(None, variable, resource, ServiceDialer::default(), metrics, tasks);
    let (follower, root) = (
        Arc::clone(&log),
        Namespace::parse(system::NAMESPACE).expect("a constant"),
    );
    let apply =
        move |view: &View| follower.apply_objects(&TelemetrySpec::for_workload(view, &root, &Labels::default()));
    apply(&views.load());
    tasks.spawn_until_shutdown("telemetry", ExitPolicy::Ignore, async move {
        while views.changed().await.is_ok() {
            apply(&views.load());
        }
    });
    log
}

/// The region that the client claims to be in.
pub(crate) fn find_source_region(hello: &ClientHelloInfo, view: &View) -> Option<RegionId> {
    let domain = hello.alpn.iter().find_map(|token| token.strip_prefix(ALPN_FROM))?;
    let source = view.regions().find(|it| domain == it.trust_domain.as_str().as_bytes());
    source.map(|status| status.region.clone())
}

/// Access log fields captured when a tunnel opens.
pub(crate) struct TunnelLogEntry {
    sni: MeshSni,
    /// The source region claimed by the client, or `None` if it is unknown.
    source: Option<RegionId>,
    hello_bytes: u64,
    began: Instant,
    /// Set once the tunnel is open.
    pub(crate) log: Option<ConnectionLog>,
}

impl TunnelLogEntry {
    /// Returns `None` if both logs are off.
    pub(crate) fn begin(
        sni: &MeshSni,
        hello: &ClientHelloInfo,
        hello_bytes: usize,
        view: &View,
        log: &ConnectionLog,
    ) -> Option<Box<Self>> {
        if !log.is_enabled() && !enabled!(target: "tunnel", Level::DEBUG) {
            return None;
        }
        Some(Box::new(Self {
            sni: sni.clone(),
            source: find_source_region(hello, view),
            hello_bytes: hello_bytes as u64,
            began: clock::now(),
            log: None,
        }))
    }

    pub(crate) fn log_end(&self, peer: IpAddr, end: &RelayOutcome, relay: &TcpRelay) {
        let (bytes_in, bytes_out) = relay.bytes_transferred();
        if let Some(log) = &self.log {
            log.add_bytes(bytes_in + self.hello_bytes, bytes_out);
            log.set_end(match end {
                RelayOutcome::Finished => ConnectionEnd::Finished,
                RelayOutcome::Idle => ConnectionEnd::Idle,
                RelayOutcome::Stalled | RelayOutcome::Broken(_) => ConnectionEnd::Broken,
                RelayOutcome::Cut => ConnectionEnd::Cut,
            });
        }
        debug!(
            target: "tunnel",
            service = %self.sni.service,
            port = self.sni.port,
            source_region = %self.source.as_ref().map_or("unknown", RegionId::as_str),
            %peer,
            bytes_in = bytes_in + self.hello_bytes,
            bytes_out,
            duration_ms = self.began.elapsed().as_millis() as u64,
            ?end,
            "tunnel ended"
        );
    }
}
