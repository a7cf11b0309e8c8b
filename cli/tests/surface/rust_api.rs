//! The supported Rust interface, used as a program written for release 0.4.0 may use it. This file only has to compile.
//!
//! **Never change or remove a line.** A compile error here is one in users' programs too; CONTRIBUTING.md shows how to
//! add a configuration key or an error without it.
#![allow(dead_code, deprecated, unused_variables, reason = "only compiled")]

use mesh::{ops::ConfigErrors, runtime::Shutdown};

fn run_registry(
    config: registry::Config,
    join: Option<registry::NodeJoinCredential>,
    stop: Shutdown,
) -> impl Future<Output = Result<(), registry::RegistryNodeError>> + Send {
    registry::run(config, join, stop)
}

fn run_gateway(
    config: eastwest_gateway::Config,
    stop: Shutdown,
) -> impl Future<Output = Result<(), eastwest_gateway::Error>> + Send {
    eastwest_gateway::run(config, stop)
}

fn run_proxy(
    config: proxy::Config,
    command: Option<Vec<String>>,
    stop: Shutdown,
) -> impl Future<Output = Result<proxy::ProxyExit, proxy::Error>> + Send {
    proxy::run(config, command, stop)
}

fn run_controller(
    config: kubernetes::Config,
    stop: Shutdown,
) -> impl Future<Output = Result<(), kubernetes::Error>> + Send {
    kubernetes::run(config, stop)
}

type ConfigParser<T> = fn(&str) -> Result<T, ConfigErrors>;

const _: ConfigParser<registry::Config> = registry::Config::parse;
const _: ConfigParser<eastwest_gateway::Config> = eastwest_gateway::Config::parse;
const _: ConfigParser<proxy::Config> = proxy::Config::parse;
const _: ConfigParser<kubernetes::Config> = kubernetes::Config::parse;

/// Destructures each struct without `..`.
macro_rules! frozen_structs {
    ($($name:ty { $($field:ident),* })*) => {$(
        const _: fn(&$name) = |value| {
            type Frozen = $name;
            let Frozen { $($field),* } = value;
        };
    )*};
}

/// Matches each enum without `_`.
macro_rules! frozen_enums {
    ($($name:ty { $($variant:ident $(($($item:ident),*))? $({ $($field:ident),* })?),* })*) => {$(
        const _: fn(&$name) = |value| {
            type Frozen = $name;
            match value {
                $(Frozen::$variant $(($($item),*))? $({ $($field),* })? => {})*
            }
        };
    )*};
}

frozen_structs! {
    registry::Config {
        region, trust_domain, data_dir, node, listen, advertise, lease, certificates, authority, signer, rotation,
        limits, raft, dns, rejoin_within, serves_http_catalog, stop_deadline
    }
    registry::config::NodeConfig { name, cluster, zone }
    registry::config::ListenConfig { api, raft, http, federation, probes, bundle, dns }
    registry::config::AdvertiseConfig { api, raft, federation }
    registry::config::LeaseConfig { ttl, grace }
    registry::config::CertificateConfig { lifetime }
    registry::config::AuthorityFiles { certificate, key, root }
    registry::config::SignerConfig { lifetime, backend }
    registry::authority::VaultSigner { address, mount, namespace, ca_file, login }
    registry::authority::rotate::RotationTiming { patience_end, published_min, certificate_max }
    registry::config::LimitConfig {
        connections, connections_per_caller, newcomers_per_source, handshakes_per_source, streams_per_connection,
        connection_age, agents, streams_per_caller, calls_per_caller, newcomer_calls, attaches_per_second,
        attaches_per_caller, changes_per_caller, message_bytes, workload_services, workload_labels, service_ports,
        unnamed_workloads, http_requests
    }
    registry::raft::RaftConfig {
        data_dir, node_id, heartbeat, election_min, election_max, snapshot_every, log_mib, disk_reserve_mib,
        replace_after
    }
    mesh::dns::DnsConfig {
        ttl, upstreams, upstream_timeout, in_flight_max, connections_max, idle, queries_per_source, pods, captured,
        consul
    }
    mesh::consul::ConsulDirectory { region, namespace, addresses, failover, dns_forward, pods, loopback }
    mesh::renew::PodCredentials { token_file, region, trust_domain, anchors, stands_for }
    eastwest_gateway::Config {
        region, cluster, id, zone, listen, advertise, registry, data_dir, identity, admin, limits, timeouts
    }
    mesh::renew::IdentityConfig { directory, token_file, token, pod, oidc }
    mesh::admin::AdminListenConfig { ready, metrics, pages }
    eastwest_gateway::LimitConfig {
        connections, connections_per_service, connections_per_source, handshakes, handshakes_per_source, hello_bytes,
        pipes, spare_buffers
    }
    eastwest_gateway::TimeoutConfig { hello, dial, idle, stall, silence, drain }
    proxy::Config {
        region, cluster, zone, registry, data_dir, threads, capture_required, workload, identity, spiffe, services,
        selected, registered, consul, live_pod, inbound, outbound, dns, dns_listen, admin, rate_limit_listen, telemetry,
        drain, egress_gateway, application, launcher
    }
    mesh::runtime::WorkerConfig { count, on_idle }
    proxy::config::WorkloadConfig {
        id, pod, namespace, service_account, address, hostname, weight, capacity_rps, labels, ports, ready, asked
    }
    proxy::spiffe::SpiffeConfig { socket, directory, access, users, federates_with }
    proxy::config::LocalService { name, port, port_name, protocol, app, allow, headless, publishes_not_ready, health }
    proxy::agent::probe::HealthCheckConfig {
        question, interval, timeout, healthy_after, unhealthy_after, is_one_enough, reported
    }
    proxy::config::ConsulConfig {
        listen, token_file, addresses, failover, dns_forward, tags, protocol, service_port, blocked_max
    }
    proxy::config::live_pod::LivePod {
        labels, selected_label_keys, hostname, readiness, unregistered, has_personal_data
    }
    proxy::inbound::InboundConfig {
        listen, connections_max, connections_per_caller, handshake_timeout, connect_timeout, connection_age,
        tunnel_idle, tunnel_silence_max, streams_max, application_idle, capacity_rps, adaptive_concurrency, labels,
        capture, skip_ports, pod_address, trust_domain_aliases, application_dialer
    }
    proxy::outbound::OutboundConfig {
        listen, connections_max, upstreams, services, everything, consul_names, demand, failover, warm_failover,
        connect_timeout, request_timeout, silence, silence_max, tunnel_idle, tunnel_silence_max, pool_idle, pool_age,
        endpoints_max, pool_connections_max, pool_draining_max, pool_streams, tries_max, retry_ratio, outside, capture,
        eject, pace
    }
    proxy::outbound::UpstreamListenerConfig { listen, service, port, region }
    mesh::subscribe::demand::EndpointLoaderConfig { wait, idle, services_max }
    mesh::route::eject::EjectionConfig { base, max, consecutive, unavailable }
    mesh::route::RampConfig { hold, ramp }
    proxy::telemetry::TelemetryConfig {
        access_log, access_log_file, traces, is_zipkin, sampling, service_name, attributes, headers, roots, is_untraced,
        variable
    }
    proxy::config::DrainConfig { delay, deadline, application }
    proxy::outbound::EgressGatewayConfig { service, addresses }
    mesh::route::EgressAddressFilter { internal, allowed }
    kubernetes::Config {
        region, cluster, registry, data_dir, image, sidecar_resources, sidecar_cni, webhook, same_mesh, ingress,
        identity, admin
    }
    proxy::edge::IngressConfig { proxy, edge }
    proxy::edge::EdgeConfig {
        gateway, bind, port_offset, certificates, trusted_ranges, proxy_protocol_ports, connections_max,
        connections_per_source, streams_max, body_bytes_max, handshake_timeout, head_timeout, body_timeout,
        write_timeout, idle_timeout
    }
}

frozen_enums! {
    registry::config::SignerBackend { Vault(a), CertManager { issuer, kind, group } }
    registry::authority::VaultLogin {
        TokenFile(a), AppRole { mount, role_id, secret_id_file }, Kubernetes { mount, role, jwt_file }
    }
    mesh::dns::DnsUpstreams { None, System, Servers(a) }
    mesh::consul::AddressMode { Virtual, Loopback, Instance }
    registry::RegistryNodeError {
        Disk { path, source }, Taken { dir, found }, NoNode(a), OtherRegion { found, wanted }, Spoiled { path, fault },
        Svid(a), Identity(a), Authority(a), Signer(a), Bundle(a), Replica(a), Membership(a), Propose(a), Refused(a),
        Token(a), TokenRegion { token, wanted }, Unreachable { waited, source }, JoinRefused(a),
        Listen { what, source }, Task(a)
    }
    mesh::identity::SvidError { Empty, Leaf(a), Key(a, b), Generate(a), File { path, verb, source }, Pem { path } }
    mesh::identity::CertVerifyError {
        NoCertificate, Malformed, NoUri, ManyUris(a), Id(a), NoPath(a), Ca(a), NoKeyUsage(a), NoDigitalSignature(a),
        SigningKeyUsage(a), ExtendedKeyUsage(a), SanNotCritical(a), Issuer(a), UnknownTrustDomain(a), Revoked(a),
        RevokedIdentity(a), WrongCa(a), Expired(a), NotYetValid(a), Path { id, reason }, Unexpected { got, expected }
    }
    mesh::identity::SpiffeIdError { Scheme, TooLong, TrustDomain, Path }
    mesh::identity::IdentityError { NoBundle(a), OtherId { got, own }, Svid(a) }
    registry::authority::AuthorityError {
        Request, ForeignId { id, domain }, Expired { domain, not_after }, Pem { file, label },
        NotCa { file, domain, reason }, Key { file }, Chain(a), Svid(a), Anchor(a), Sign(a), Random(a)
    }
    mesh::identity::BundleError { Anchor { index, domain }, Document { domain, source }, Map(a), Domain(a) }
    registry::authority::SignerError { Pending(a), Failed(a) }
    registry::raft::ReplicaOpenError {
        Io { path, source }, Database { path, reason }, Format { path, found }, OldFormat { path, found },
        OtherNode { path, found, wanted }, NotEmpty { path }, Storage { path, reason }, Snapshot(a), Raft(a)
    }
    registry::raft::SnapshotError { Io(a), NotOurs, Newer { found }, Damaged { frame }, Records(a) }
    registry::catalog::RecordError { Key(a), Version { key, found }, Level { found }, Value { key, source } }
    registry::raft::membership::MembershipError {
        Initialised { node }, NotFound { node }, InUse { what, node }, LastVoter { node },
        QuorumLost { node, live, voters, majority, silent }, NotCaughtUp { node, lag, waited }, Busy,
        Unknown { waited }, Unavailable(a)
    }
    registry::raft::propose::ProposeError {
        NoLeader { waited, majority }, Full { bound }, TooLarge { bytes, max },
        DiskFull { node, free_mib, reserve_mib }, Unknown { waited }, Removed, Stopped, Level { needs, level }
    }
    registry::catalog::CommandRejection {
        StaleLease(a), NotFound { what, id }, Token(a), Conflict(a), Quota { tenant, what, limit },
        NotOwner { what, owner }, Initialised
    }
    mesh::identity::TokenError {
        NoToken { wanted }, Kind { got, wanted }, Version, CutOff, Damaged(a), Expired { ago_seconds }
    }
    mesh::identity::TokenKind { Workload, Peer, Node }
    mesh::net::grpc::GrpcDialError { Address(a), NoAddress, Connect { address, reason, fault } }
    mesh::runtime::TaskError { Ended(a), Panicked(a) }
    registry::NodeJoinCredential { Token(a), Pod { pod, addresses } }
    eastwest_gateway::Error {
        Listen(a), Socket(a), TokenFile(a), DataDir { path, source }, Identity(a), Subscription, Task(a)
    }
    mesh::renew::ObtainIdentityError {
        NoToken, Token(a), Anchor(a), Refused(a), PodRefused(a), OidcRefused(a), OtherId { got, namespace, account },
        Key(a), Issued(a), Stopped
    }
    proxy::agent::probe::HealthCheckKind {
        None, Tcp, Http { path, is_tls }, Grpc { service }, All(a), Exec { command }
    }
    proxy::spiffe::FileAccess { Owner, Group, All }
    mesh::model::Protocol { Http, Http2, Grpc, Tcp }
    proxy::config::live_pod::PodReadiness {
        Terminating, NotReady, ServingWhileTerminating, ReadyWhileTerminating, Ready
    }
    mesh::rules::telemetry::AccessLogFilter { Off, Errors, Sampled, From(a), All }
    proxy::Error {
        Listen { what, source }, Threads(a), Dns(a), ConsulToken(a), TokenFile(a), Identity(a),
        Application { program, source }, Spiffe { key, path, source }, Task(a)
    }
    mesh::dns::DnsServeError { Bind { address, source }, System(a) }
    proxy::ProxyExit { Stopped(a), Application(a) }
    kubernetes::Error { Listen(a), TokenFile(a), DataDir { path, source }, Identity(a), Cluster(a), Task(a) }
}
