//! A mesh of three regions with the service `pay.shop`, seen by a client in `eu/a`.

use std::{collections::BTreeMap, time::Duration};

use serde_json::{Value, json};

use crate::{
    model::{
        CatalogResource, CatalogUpdate, ConfigObject, Cursor, Endpoint, EndpointId, EndpointState, ExportAudience,
        Gateway, Labels, Locality, ObjectId, Port, Protocol, RegionId, RegionStatus, Service, Timestamp,
        TrafficOverride,
    },
    route::{
        ClientAttributes, DegradedCause, FailoverPlan, HealthObservations, HealthState, RouteExplanation, RouteQuery,
        RouteSource, RouteTarget, SampleRequest, TierKey, TierSteering, build_plan, eject::FailureKind,
        explain_routing,
    },
    spiffe::{SpiffeId, TrustDomain},
    view::View,
};

/// Nearest first.
pub(crate) const REGIONS: [&str; 3] = ["eu", "us", "ap"];

#[derive(Clone, Debug, Default)]
pub(crate) struct TestMesh {
    pub(crate) endpoints: Vec<Endpoint>,
    pub(crate) resources: Vec<CatalogResource>,
    pub(crate) ejected: Vec<EndpointId>,
    pub(crate) steering: BTreeMap<TierKey, TierSteering>,
    pub(crate) pinned: Option<RegionId>,
    pub(crate) prefer: Vec<RegionId>,
    pub(crate) client_labels: Labels,
}

impl HealthObservations for TestMesh {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let (left, fault) = (Duration::ZERO, FailureKind::Connect);
        match self.ejected.contains(id) {
            true => HealthState::Out { left, fault },
            false => HealthState::Up,
        }
    }

    fn steering(&self, tier: &TierKey) -> TierSteering {
        self.steering.get(tier).copied().unwrap_or_default()
    }
}

fn identity() -> SpiffeId {
    SpiffeId::parse("spiffe://td/ns/shop/sa/pay").unwrap()
}

fn build_locality(region: &str, zone: &str) -> Locality {
    Locality {
        region: region.parse().unwrap(),
        zone: zone.parse().unwrap(),
    }
}

pub(crate) fn peer_tier(region: &str) -> TierKey {
    TierKey::Peer(region.parse().unwrap())
}

/// An endpoint whose ID is `<region>-<zone>`, with an optional suffix.
pub(crate) fn build_endpoint(id: &str) -> Endpoint {
    let parts: Vec<_> = id.split('-').collect();
    Endpoint {
        id: id.parse().unwrap(),
        service: "pay.shop".parse().unwrap(),
        locality: build_locality(parts[0], parts[1]),
        cluster: parts[0].parse().unwrap(),
        address: [10, 0, 0, 1].into(),
        inbound_port: 15006,
        state: EndpointState::Ready,
        weight: 100,
        capacity_rps: 0,
        labels: parts.get(2).map(|version| ("version", *version)).into_iter().collect(),
        identity: identity(),
        ports: vec![80],
        unverified: false,
        hostname: String::new(),
        transport: crate::model::EndpointTransport::MutualTls,
    }
}

pub(in crate::route) fn build_service(name: &str) -> CatalogResource {
    CatalogResource::Service(Service {
        name: name.parse().unwrap(),
        ports: vec![Port {
            name: "http".to_owned(),
            number: 80,
            protocol: Protocol::Http,
        }],
        virtual_ips: Vec::new(),
        origins: vec!["eu".parse().unwrap()],
        created_at: Timestamp(0),
        conflict: String::new(),
        peer_ports: Vec::new(),
        headless: false,
        exported_to: ExportAudience::Nobody,
    })
}

pub(in crate::route) fn peer_region(name: &str, round_trip_ms: u64) -> [CatalogResource; 2] {
    let gateway = Gateway {
        id: name.parse().unwrap(),
        region: name.parse().unwrap(),
        cluster: name.parse().unwrap(),
        address: "192.0.2.1:15443".into(),
        state: EndpointState::Ready,
        identity: identity(),
    };
    let status = RegionStatus {
        region: name.parse().unwrap(),
        trust_domain: TrustDomain::parse(name).unwrap(),
        round_trip: Some(Duration::from_millis(round_trip_ms)),
        heard_at: Timestamp(0),
        connected: true,
    };
    [CatalogResource::Gateway(gateway), CatalogResource::Region(status)]
}

pub(crate) fn build_update(upserts: Vec<CatalogResource>) -> CatalogUpdate {
    CatalogUpdate {
        region: "eu".parse().unwrap(),
        held: Cursor::default(),
        full: false,
        upserts,
        removed: Vec::new(),
        committed_at: None,
    }
}

impl TestMesh {
    pub(crate) fn new(ids: &str) -> Self {
        let services = [build_service("pay.shop"), build_service("front.shop")];
        Self {
            endpoints: ids.split_whitespace().map(build_endpoint).collect(),
            resources: [services, peer_region("us", 40), peer_region("ap", 80)].concat(),
            ..Self::default()
        }
    }

    pub(crate) fn object(mut self, group: &str, kind: &str, namespace: &str, spec: &Value) -> Self {
        let name = format!("object-{}", self.resources.len());
        let metadata = json!({"name": name, "namespace": namespace});
        let body = json!({"apiVersion": format!("{group}/v1"), "kind": kind, "metadata": metadata, "spec": spec});
        self.resources.push(CatalogResource::Object(ConfigObject {
            id: ObjectId::new(kind, namespace.parse().unwrap(), &name, "eu".parse().unwrap()).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(self.resources.len().try_into().unwrap()),
            generation: 1,
        }));
        self
    }

    pub(crate) fn policy(self, namespace: &str, spec: &Value) -> Self {
        self.object("isthmus.dev", "FailoverPolicy", namespace, spec)
    }

    pub(crate) fn locality_lb(self, setting: &Value) -> Self {
        let spec = json!({"host": "pay", "trafficPolicy": {"loadBalancer": {"localityLbSetting": setting}}});
        self.object("networking.istio.io", "DestinationRule", "shop", &spec)
    }

    pub(crate) fn eject(mut self, ids: &str) -> Self {
        self.ejected
            .extend(ids.split(' ').map(|id| EndpointId::parse(id).unwrap()));
        self
    }

    pub(crate) fn divert(mut self, tier: TierKey, keep: f64) -> Self {
        let steering = self.steering.entry(tier).or_default();
        (steering.keep, steering.diverted) = (keep, Some(DegradedCause::Errors));
        self
    }

    pub(crate) fn trial(mut self, tier: TierKey, share: f64) -> Self {
        self.steering.entry(tier).or_default().trial_share = share;
        self
    }

    pub(crate) fn drill(mut self, region: &str, percent: u8) -> Self {
        self.resources.push(CatalogResource::Override(TrafficOverride {
            id: region.parse().unwrap(),
            region: region.parse().unwrap(),
            percent,
            expires_at: Timestamp(1_000),
            origin: region.parse().unwrap(),
            reason: String::new(),
        }));
        self
    }

    /// Adds the effect of a drill that `origin` runs. `action` is its spec without the expiry.
    pub(crate) fn effect(mut self, origin: &str, action: &Value) -> Self {
        let mut spec = action.clone();
        spec["expiresAtMs"] = 1_000.into();
        self = self.object("isthmus.dev", "DrillEffect", "isthmus-system", &spec);
        if let Some(CatalogResource::Object(ConfigObject { id, .. })) = self.resources.last_mut() {
            *id = ObjectId::new(id.kind(), id.namespace().clone(), id.name(), origin.parse().unwrap()).unwrap();
        }
        self
    }

    pub(crate) fn view(&self) -> View {
        let endpoints = self.endpoints.iter().cloned().map(CatalogResource::from);
        View::default().with_update(build_update(endpoints.chain(self.resources.iter().cloned()).collect()))
    }

    pub(crate) fn with_query<T>(&self, service: &str, answer: impl Fn(&RouteQuery<'_>) -> T) -> T {
        let view = self.view();
        let source = RouteSource {
            locality: build_locality("eu", "a"),
            cluster: "eu".parse().unwrap(),
            client: ClientAttributes {
                namespace: None,
                labels: self.client_labels.clone(),
            },
        };
        answer(&RouteQuery {
            view: &view,
            entry: view.entry_of(&service.parse().unwrap()).unwrap(),
            port: 80,
            subset: None,
            routed_from: None,
            region: self.pinned.as_ref(),
            source: &source,
            prefer: &self.prefer,
            now: Timestamp(0),
        })
    }

    pub(crate) fn plan(&self) -> FailoverPlan {
        self.with_query("pay.shop", |query| build_plan(query, self))
    }

    pub(crate) fn target(&self, service: &str) -> RouteTarget {
        RouteTarget {
            service: service.parse().unwrap(),
            port: 80,
            protocol: Protocol::Http,
            region: self.pinned.clone(),
            subset: None,
            routed_from: None,
        }
    }

    pub(crate) fn explain(&self, service: &str) -> RouteExplanation {
        let request = SampleRequest::new(service, "", "", []).unwrap();
        let target = self.target(service);
        self.with_query(service, |query| {
            explain_routing(query, &target, &request.attributes(), None, |_| self)
        })
    }

    /// Formats the endpoints of `pay.shop` that receive traffic as `id percent`, in order.
    pub(crate) fn shares(&self) -> String {
        let rows = self
            .explain("pay.shop")
            .rows
            .into_iter()
            .filter(|row| row.percent > 0.0);
        let rows: Vec<_> = rows.map(|row| format!("{} {:.0}", row.endpoint, row.percent)).collect();
        rows.join(", ")
    }
}
