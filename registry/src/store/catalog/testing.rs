//! Test fixtures: a catalog for region `eu`, and builders for its commands.

use std::{sync::Arc, time::Duration};

use mesh::{
    identity::{TrustBundle, TrustDomain},
    model::{
        ConfigObject, Cursor, Endpoint, EndpointState, Export, ExportAudience, Gateway, ImportPolicy, Incarnation,
        Labels, Locality, NodeId, ObjectId, Port, Protocol, RegionId, Revision, Service, ServiceName, Tenant,
        TenantQuota, Timestamp, TrafficOverride,
    },
};

use super::{
    AppliedBatch, AuthorityRecord, CatalogCommand, CatalogState, CommandBatch, CommandReply, FailoverDrill,
    GatewayLease, ImportSet, LeaseHolderId, ObjectChange, PeerRecord, WorkloadLease, WorkloadService,
};

pub(crate) fn parse_id<T: std::str::FromStr<Err: std::fmt::Debug>>(text: &str) -> T {
    text.parse().unwrap()
}

pub(crate) fn build_bundle(region: &str, sequence: u64) -> TrustBundle {
    TrustBundle::new(
        parse_id(&format!("{region}.test")),
        parse_id(region),
        sequence,
        Vec::new(),
    )
    .unwrap()
}

pub(crate) fn init_command(region: &str, incarnation: u64) -> CatalogCommand {
    CatalogCommand::Init {
        region: parse_id(region),
        trust_domain: parse_id(&format!("{region}.test")),
        incarnation: Incarnation(incarnation),
        bundle: build_bundle(region, 1),
        authority: AuthorityRecord {
            chain: vec![vec![1]],
            key: vec![2],
            not_after: Timestamp(1_000_000),
        },
    }
}

/// A catalog with a manually advanced clock.
#[derive(Clone, Debug)]
pub(crate) struct TestCatalog {
    pub(crate) state: CatalogState,
    pub(crate) revision: u64,
    pub(crate) at: i64,
}

impl TestCatalog {
    pub(crate) fn new(region: &str) -> Self {
        let mut world = Self {
            state: CatalogState::default(),
            revision: 0,
            at: 1_000,
        };
        assert_eq!(world.apply_command(init_command(region, 7)), CommandReply::Done);
        assert_eq!(
            world.apply_command(CatalogCommand::RaiseLevel(crate::store::catalog::LEVEL)),
            CommandReply::Done
        );
        assert_eq!(
            world.apply_command(grant_services("shop/pay", &SERVED)),
            CommandReply::Done
        );
        world
    }

    pub(crate) fn apply(&mut self, commands: Vec<CatalogCommand>) -> AppliedBatch {
        self.revision += 1;
        let at = Timestamp(self.at);
        self.state
            .apply(Revision(self.revision), &CommandBatch::new(at, commands))
    }

    pub(crate) fn apply_command(&mut self, command: CatalogCommand) -> CommandReply {
        self.apply(vec![command]).replies.remove(0)
    }

    /// Runs a command that must be rejected, and returns the error message.
    pub(crate) fn expect_rejection(&mut self, command: CatalogCommand) -> String {
        let before = self.state.clone();
        match self.apply_command(command) {
            CommandReply::Refused(refusal) => {
                assert!(before == self.state, "a refused command changes nothing");
                refusal.to_string()
            }
            other => panic!("expected a rejection, got {other:?}"),
        }
    }

    pub(crate) fn attach(&mut self, lease: WorkloadLease) -> (u64, Vec<String>) {
        match self.apply_command(CatalogCommand::AttachWorkload(Arc::new(lease))) {
            CommandReply::Attached { epoch, endpoints } => (epoch, endpoints.iter().map(ToString::to_string).collect()),
            other => panic!("{other:?}"),
        }
    }

    pub(crate) fn endpoint_ids(&self, service: &str) -> Vec<String> {
        let endpoints = self.state.endpoints.get(&parse_id::<ServiceName>(service));
        let ids = endpoints.into_iter().flat_map(|set| set.keys());
        ids.map(ToString::to_string).collect()
    }
}

/// Services that the default test account may serve in addition to `pay.shop`.
const SERVED: [&str; 8] = [
    "brief.shop",
    "cart.shop",
    "hidden.shop",
    "more.shop",
    "new.shop",
    "own.shop",
    "secret.shop",
    "unwanted.shop",
];

/// A command that grants `services` to an account.
pub(crate) fn grant_services(account: &str, services: &[&str]) -> CatalogCommand {
    CatalogCommand::SetAccount {
        account: parse_id(account),
        services: services.iter().map(|name| parse_id(name)).collect(),
        weight_max: 100,
    }
}

pub(crate) fn build_port(name: &str, number: u16, protocol: Protocol) -> Port {
    Port {
        name: name.into(),
        number,
        protocol,
    }
}

/// Workload `name` in namespace `shop`, serving `services` on 80/http.
pub(crate) fn build_workload_lease(name: &str, services: &[&str]) -> WorkloadLease {
    let services = services.iter().map(|service| WorkloadService {
        name: parse_id(service),
        ports: vec![build_port("", 80, Protocol::Http)],
        headless: false,
        endpoint: parse_id(&format!("ep-{name}-{}", service.replace('.', "-"))),
    });
    WorkloadLease {
        id: parse_id(name),
        namespace: parse_id("shop"),
        service_account: parse_id("pay"),
        identity: parse_id("spiffe://eu.test/ns/shop/sa/pay"),
        cluster: parse_id("eu-1"),
        zone: parse_id("a"),
        address: [10, 0, 0, 1].into(),
        inbound_port: 15006,
        services: services.collect(),
        state: EndpointState::Ready,
        labels: Labels::default(),
        weight: 100,
        capacity_rps: 0,
        hostname: String::new(),
        holder: NodeId(1),
    }
}

pub(crate) fn build_gateway(name: &str, region: &str) -> Gateway {
    Gateway {
        id: parse_id(name),
        region: parse_id(region),
        cluster: parse_id(&format!("{region}-1")),
        address: "gw.test:15443".into(),
        state: EndpointState::Ready,
        identity: parse_id(&format!("spiffe://{region}.test/ns/isthmus-system/sa/gateway")),
    }
}

pub(crate) fn build_gateway_lease(name: &str, region: &str) -> GatewayLease {
    GatewayLease {
        gateway: build_gateway(name, region),
        holder: NodeId(1),
    }
}

pub(crate) fn expire_lease_command(workload: &str, epoch: u64) -> CatalogCommand {
    CatalogCommand::Lapse {
        lessee: LeaseHolderId::Workload(parse_id(workload)),
        epoch,
    }
}

pub(crate) fn export_command(service: &str, to: ExportAudience) -> CatalogCommand {
    CatalogCommand::PutExport(Export {
        service: parse_id(service),
        to,
        created_at: Timestamp(500),
    })
}

pub(crate) fn build_export_audience(names: &[&str]) -> ExportAudience {
    ExportAudience::Regions(names.iter().map(|name| parse_id(name)).collect())
}

pub(crate) fn build_peer_record(region: &str) -> PeerRecord {
    PeerRecord {
        region: parse_id(region),
        bundle: build_bundle(region, 1),
        addresses: vec!["registry.test:15016".into()],
        incarnation: Incarnation(1),
        import: ImportPolicy::All,
    }
}

pub(crate) fn build_service(name: &str, region: &str) -> Service {
    Service {
        name: parse_id(name),
        ports: vec![build_port("", 80, Protocol::Http)],
        virtual_ips: Vec::new(),
        origins: vec![parse_id(region)],
        created_at: Timestamp(100),
        conflict: String::new(),
        peer_ports: Vec::new(),
        exported_to: mesh::model::ExportAudience::Nobody,
        headless: false,
    }
}

pub(crate) fn build_endpoint(name: &str, service: &str, region: &str) -> Endpoint {
    Endpoint {
        id: parse_id(name),
        service: parse_id(service),
        locality: Locality {
            region: parse_id(region),
            zone: parse_id("a"),
        },
        cluster: parse_id(&format!("{region}-1")),
        address: [10, 9, 0, 1].into(),
        inbound_port: 15006,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: Labels::default(),
        identity: parse_id(&format!("spiffe://{region}.test/ns/shop/sa/pay")),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: mesh::model::EndpointTransport::MutualTls,
    }
}

/// A command that gives `pay.shop` the endpoint `direct-1`, which has no proxy.
pub(crate) fn direct_endpoint_command() -> CatalogCommand {
    use mesh::model::{DirectSource, DirectTarget, DirectTls};

    let record = super::DirectEndpointRecord {
        endpoint: build_endpoint("direct-1", "pay.shop", "eu"),
        target: DirectTarget {
            ports: [(80, 8443)].into(),
            tls: Some(DirectTls::new("pay.example.com", "/etc/ca.pem").unwrap()),
            source: DirectSource::WorkloadEntry,
        },
    };
    CatalogCommand::ChangeDirectEndpoints(Box::new(super::DirectEndpointChange {
        set: super::DirectSetKey {
            service: parse_id("pay.shop"),
            cluster: parse_id("eu-1"),
            source: DirectSource::WorkloadEntry,
        },
        ports: vec![build_port("", 80, Protocol::Http)],
        headless: false,
        put: vec![record],
        remove: vec![parse_id("direct-0")],
    }))
}

pub(crate) fn build_import_set(revision: u64, full: bool) -> ImportSet {
    ImportSet {
        held: Cursor {
            incarnation: Incarnation(1),
            revision: Revision(revision),
        },
        full,
        services: Vec::new(),
        endpoints: Vec::new(),
        gateways: Vec::new(),
        bundles: Vec::new(),
        tenants: Vec::new(),
        overrides: Vec::new(),
        tenant_proxies: None,
        removed: Vec::new(),
        base: None,
    }
}

pub(crate) fn import_command(peer: &str, set: ImportSet) -> CatalogCommand {
    CatalogCommand::Import {
        peer: parse_id(peer),
        set: Box::new(set),
    }
}

pub(crate) fn build_tenant(name: &str, namespaces: &[&str], region: &str, requests_per_second: f64) -> Tenant {
    Tenant {
        id: parse_id(name),
        namespaces: namespaces.iter().map(|name| parse_id(name)).collect(),
        quota: TenantQuota {
            requests_per_second,
            burst: 10.0,
            ..TenantQuota::default()
        },
        region: parse_id(region),
    }
}

pub(crate) fn build_drill(name: &str, region: &str, origin: &str) -> FailoverDrill {
    FailoverDrill {
        order: TrafficOverride {
            id: parse_id(name),
            region: parse_id(region),
            percent: 100,
            expires_at: Timestamp(0),
            origin: parse_id(origin),
            reason: "a test".into(),
        },
        ends_at: Timestamp(21_000),
        lease: Duration::from_secs(15),
    }
}

pub(crate) fn build_drill_run(phase: super::DrillPhase, target: &str) -> super::DrillRunState {
    super::DrillRunState {
        phase,
        target: target.to_owned(),
        proves: None,
        schedule: None,
        term: 3,
        report: b"\x0a\x02d1".to_vec(),
        checkpoint: vec![1, 2],
    }
}

pub(crate) fn region_trust_domain(region: &str) -> TrustDomain {
    parse_id(&format!("{region}.test"))
}

pub(crate) fn parse_region(name: &str) -> RegionId {
    parse_id(name)
}

pub(crate) fn build_config_object(name: &str, region: &str) -> ConfigObject {
    ConfigObject {
        id: ObjectId::new("VirtualService", parse_id("shop"), name, parse_id(region)).unwrap(),
        body: "{}".into(),
        created_at: Timestamp(1_700_000_000_000),
        generation: 2,
    }
}

/// Sets or, without a body, removes an object of region `eu` that references `pay.shop`.
pub(crate) fn change_object_command(name: &str, body: Option<&str>) -> CatalogCommand {
    CatalogCommand::ChangeObject(Box::new(ObjectChange {
        id: build_config_object(name, "eu").id,
        body: body.map(Into::into),
        about: vec![parse_id("pay.shop")],
        by: "ada".into(),
        expected: None,
    }))
}
