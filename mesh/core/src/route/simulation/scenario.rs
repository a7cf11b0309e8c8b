//! Generates the regions, policies, clients and faults of one run from a seed.

use fastrand::Rng;
use serde_json::{Value, json};

use crate::{
    model::{CatalogResource, CatalogUpdate, ConfigObject, EndpointId, ObjectId, RegionId, Timestamp},
    route::failover::fixture::{build_endpoint, build_service, build_update, peer_region},
    view::View,
};

pub(super) const REGIONS: usize = 10;
pub(super) const PROXIES: usize = 1_000;
/// Endpoints per region. An endpoint's index is `region * REPLICAS + replica`.
pub(super) const REPLICAS: usize = 3;
/// The mean time for which a request occupies a worker.
pub(super) const SERVICE_TIME_MS: u64 = 80;
pub(super) const WARMUP_MS: u64 = 5_000;
/// Regional faults begin at random times within this period after the warm-up.
const ONSET_SPREAD_MS: u64 = 5_000;
/// From here to [`FAULTS_END_MS`], nothing has changed for at least 25 s, and routing must have settled.
pub(super) const STEADY_START_MS: u64 = WARMUP_MS + ONSET_SPREAD_MS + 25_000;
pub(super) const FAULTS_END_MS: u64 = STEADY_START_MS + 20_000;

/// What is wrong with a region.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The application accepts requests and never responds.
    Hang,
    /// This percentage of requests gets status 500.
    Errors(u8),
    /// A dependency delays every response by this many milliseconds.
    Slow(u64),
    /// Connections are refused.
    Dead,
    /// All replicas but one leave the catalog.
    LostReplicas,
    /// The region's clients send this many times as much.
    Surge(u8),
}

#[derive(Debug)]
pub(super) struct RegionSpec {
    /// Coordinates whose distances are round trips in milliseconds.
    position: (f64, f64),
    /// How many requests each replica processes at a time.
    pub(super) workers: usize,
    pub(super) fault: Option<Fault>,
    pub(super) onset_ms: u64,
    /// The spec of the FailoverPolicy for this region's clients.
    pub(super) policy: Value,
    /// The regions that the policy permits, recorded independently of the code under test.
    pub(super) permitted: Vec<usize>,
}

/// What a proxy's application sends.
#[derive(Clone, Copy, Debug)]
pub(super) enum ClientLoad {
    /// Poisson arrivals at this many requests per second.
    Busy(f64),
    /// A few requests at one time: too few to learn from, so the proxy routes by its initial plan.
    Sporadic { at_ms: u64, requests: u64 },
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) regions: Vec<RegionSpec>,
    /// The proxy at index `i` is in region `i % REGIONS`.
    pub(super) loads: Vec<ClientLoad>,
    /// The fault that all regions have at once, after they have recovered from their own.
    pub(super) global_fault: Fault,
    /// Decides everything else: arrivals, latencies and load balancing.
    pub(super) random: Rng,
}

impl Scenario {
    pub(super) fn generate(seed: u64, busy_proxies: usize) -> Self {
        assert!(
            (REGIONS..=PROXIES).contains(&busy_proxies),
            "ROUTE_SIM_BUSY must be 10 to 1000"
        );
        let mut random = Rng::with_seed(seed);
        let faults = generate_faults(seed, &mut random);
        let generate_load = |proxy| match proxy < busy_proxies {
            true => ClientLoad::Busy(10.0 * 3.0_f64.powf(random.f64())),
            false => ClientLoad::Sporadic {
                at_ms: random.u64(..FAULTS_END_MS),
                requests: random.u64(1..=4),
            },
        };
        let loads: Vec<_> = (0..PROXIES).map(generate_load).collect();
        let regions = faults.into_iter().enumerate();
        let regions = regions.map(|(region, fault)| generate_region(region, fault, &loads, &mut random));
        let regions = regions.collect();
        let global_faults = [Fault::Errors(random.u8(15..=50)), Fault::Slow(1_000), Fault::Hang];
        Self {
            regions,
            loads,
            global_fault: global_faults[random.usize(..global_faults.len())],
            random,
        }
    }

    pub(super) fn round_trip_ms(&self, from: usize, to: usize) -> u64 {
        let ((x1, y1), (x2, y2)) = (self.regions[from].position, self.regions[to].position);
        if from == to {
            0
        } else {
            5 + (x1 - x2).hypot(y1 - y2) as u64
        }
    }

    /// Builds the catalog as the proxies of `region` see it while `faults` are active.
    pub(super) fn build_view(&self, region: usize, faults: &[Option<Fault>]) -> View {
        let metadata = json!({"name": "pay", "namespace": "shop"});
        let spec = &self.regions[region].policy;
        let body =
            json!({"apiVersion": "isthmus.dev/v1", "kind": "FailoverPolicy", "metadata": metadata, "spec": spec});
        let policy = CatalogResource::Object(ConfigObject {
            id: ObjectId::new("FailoverPolicy", "shop".parse().unwrap(), "pay", region_id(region)).unwrap(),
            body: body.to_string().into(),
            created_at: Timestamp(0),
            generation: 1,
        });
        let mut resources = vec![build_service("pay.shop"), policy];
        for (other, fault) in faults.iter().enumerate() {
            let replicas = if *fault == Some(Fault::LostReplicas) {
                1
            } else {
                REPLICAS
            };
            let endpoints = (0..replicas).map(|replica| build_endpoint(&format!("r{other}-a-{replica}")));
            resources.extend(endpoints.map(CatalogResource::from));
            if other != region {
                resources.extend(peer_region(&format!("r{other}"), self.round_trip_ms(region, other)));
            }
        }
        View::default().with_update(CatalogUpdate {
            region: region_id(region),
            ..build_update(resources)
        })
    }
}

pub(super) fn region_id(region: usize) -> RegionId {
    format!("r{region}").parse().unwrap()
}

/// Returns the index of the endpoint `r<region>-a-<replica>`.
pub(super) fn endpoint_index(id: &EndpointId) -> usize {
    let id = id.as_str().as_bytes();
    usize::from(id[1] - b'0') * REPLICAS + usize::from(id[5] - b'0')
}

/// An odd seed has each kind of fault once. An even seed has two to seven faults of any kind.
fn generate_faults(seed: u64, random: &mut Rng) -> Vec<Option<Fault>> {
    let kinds = [
        Fault::Hang,
        Fault::Errors(random.u8(30..=100)),
        Fault::Slow(random.u64(1_000..2_000)),
        Fault::Dead,
        Fault::LostReplicas,
        Fault::Surge(random.u8(3..=4)),
    ];
    let mut faults = match seed % 2 {
        1 => kinds.map(Some).to_vec(),
        _ => (0..random.usize(2..=7)).map(|_| random.choice(kinds)).collect(),
    };
    faults.resize(REGIONS, None);
    random.shuffle(&mut faults);
    faults
}

fn generate_region(region: usize, fault: Option<Fault>, loads: &[ClientLoad], random: &mut Rng) -> RegionSpec {
    let rate_of = |load: &ClientLoad| match *load {
        ClientLoad::Busy(rate) => rate,
        ClientLoad::Sporadic { requests, .. } => (requests * 1_000) as f64 / FAULTS_END_MS as f64,
    };
    let rate: f64 = loads.iter().skip(region).step_by(REGIONS).map(rate_of).sum();
    // Every region fits its usual load. Those that lose replicas or get a surge are small enough to be overloaded.
    let headroom = match fault {
        Some(Fault::LostReplicas | Fault::Surge(_)) => 1.8,
        _ => 2.0 + 5.0 * random.f64(),
    };
    let concurrency = rate * headroom * SERVICE_TIME_MS as f64 / 1_000.0;
    let (policy, permitted) = generate_policy(region, random);
    RegionSpec {
        position: (150.0 * random.f64(), 150.0 * random.f64()),
        workers: (concurrency / REPLICAS as f64).ceil() as usize,
        fault,
        onset_ms: WARMUP_MS + random.u64(..ONSET_SPREAD_MS),
        policy,
        permitted,
    }
}

/// Returns a policy's spec and the regions that it permits, which always include `region`.
fn generate_policy(region: usize, random: &mut Rng) -> (Value, Vec<usize>) {
    let names = |regions: &[usize]| json!(regions.iter().map(|at| format!("r{at}")).collect::<Vec<_>>());
    let mut regions: Vec<_> = (0..REGIONS).filter(|other| *other != region).collect();
    let mut spec = json!({"service": "pay"});
    random.shuffle(&mut regions);
    if random.bool() {
        // The order may name regions that are excluded below.
        spec["order"] = names(&regions[..3]);
        random.shuffle(&mut regions);
    }
    regions.insert(0, region);
    match random.u8(..10) {
        0 => {
            regions.truncate(1);
            spec["localOnly"] = json!(true);
        }
        1..=3 => {
            regions.truncate(random.usize(3..=6));
            spec["allowedRegions"] = names(&regions);
        }
        4..=6 => spec["deniedRegions"] = names(&regions.split_off(random.usize(6..REGIONS))),
        _ => {}
    }
    (spec, regions)
}
