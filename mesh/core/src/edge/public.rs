//! Chooses the ingresses that public DNS returns. An ingress with a public address is an endpoint of a service, and has
//! the address and its host names in labels, so exports, policies and drills apply as to any other. Deterministic, no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use super::{GatewaySelector, hostname::normalize_host};
use crate::{
    model::{Endpoint, EndpointId, Locality, PUBLIC_TARGET_LABEL, RegionId, ServiceName, Timestamp},
    route::{
        ClientAttributes, HealthObservations, HealthState, PlanAvailability, RankReason, RouteQuery, RouteSource,
        build_plan, eject::FailureKind,
    },
    view::{ServiceEntry, View},
};

/// The port of the ingresses' service. Nothing connects to it.
pub const PUBLIC_SERVICE_PORT: u16 = 443;
/// The labels whose key starts with this hold host names, separated by spaces.
const HOSTS_LABEL: &str = "isthmus.dev/public-hosts-";
/// The registry's limit for a label's value.
const LABEL_BYTES_MAX: usize = 256;
/// Half of an endpoint's labels, or about 300 host names.
const HOSTS_LABELS_MAX: usize = 32;
/// How long the last ingresses stay in the zone after they are gone. Their addresses may later belong to a stranger.
const REMEMBER_FOR: Duration = Duration::from_secs(600);
/// No endpoint is expected to be in this zone, so all zones of a region are equally near.
const USERS_ZONE: &str = "outside-the-mesh";

/// Where users reach an ingress.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PublicTarget {
    Addresses(BTreeSet<IpAddr>),
    /// The host name of a load balancer.
    Name(String),
}

impl PublicTarget {
    /// Parses addresses that are separated by commas, or one host name.
    ///
    /// # Errors
    /// Returns a message to print after the name of the setting.
    pub fn parse(text: &str) -> Result<Self, String> {
        let addresses: Result<BTreeSet<IpAddr>, _> = text.split(',').map(str::parse).collect();
        match addresses {
            Ok(addresses) if addresses.iter().any(|it| it.is_unspecified() || it.is_multicast()) => {
                Err(format!("{text:?} is not an address that users can reach"))
            }
            Ok(addresses) if Self::Addresses(addresses.clone()).to_string().len() > LABEL_BYTES_MAX => Err(format!(
                "has more than {LABEL_BYTES_MAX} characters; list fewer addresses"
            )),
            Ok(addresses) => Ok(Self::Addresses(addresses)),
            Err(_) => parse_domain_name(text)
                .map(Self::Name)
                .ok_or_else(|| format!("{text:?} is neither a list of IP addresses nor one host name")),
        }
    }
}

impl fmt::Display for PublicTarget {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Addresses(all) => f.write_str(&all.iter().map(IpAddr::to_string).collect::<Vec<_>>().join(",")),
            Self::Name(name) => f.write_str(name),
        }
    }
}

/// Returns a domain name in lower case and without a trailing dot, or `None` if it is invalid.
#[must_use]
pub fn parse_domain_name(text: &str) -> Option<String> {
    let name = normalize_host(text);
    let is_letter = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &str| (1..=63).contains(&label.len()) && label.bytes().all(is_letter);
    // A mistyped address is not a name.
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    (name.len() <= 253 && name.split('.').all(is_label) && !is_numeric).then(|| name.into_owned())
}

/// Whether `name` is `zone` or below it.
#[must_use]
pub fn is_in_zone(name: &str, zone: &str) -> bool {
    name.strip_suffix(zone)
        .is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}

impl GatewaySelector {
    /// The service whose endpoints are the ingresses with a public address. `None` if the name would be too long.
    #[doc(hidden)]
    #[must_use]
    pub fn public_service(&self) -> Option<ServiceName> {
        let stem = match self {
            Self::Gateway(_, name) => name,
            Self::Istio { .. } => "ingress",
        };
        ServiceName::new(&format!("{stem}-isthmus-dns"), self.namespace().clone()).ok()
    }
}

/// Packs the results of [`super::CompiledGateway::hosts`] into labels. Also returns how many did not fit.
pub fn build_host_labels<'a>(hosts: impl Iterator<Item = &'a str>) -> (BTreeMap<String, String>, usize) {
    let keys = hosts.map(|host| host.trim_start_matches('*'));
    let keys: BTreeSet<_> = keys.filter(|key| !key.is_empty()).collect();
    let (mut values, mut left_out) = (Vec::<String>::new(), 0);
    for key in keys {
        let is_full = values.len() == HOSTS_LABELS_MAX;
        match values.last_mut() {
            Some(last) if last.len() + 1 + key.len() <= LABEL_BYTES_MAX => *last = format!("{last} {key}"),
            _ if is_full || key.len() > LABEL_BYTES_MAX => left_out += 1,
            _ => values.push(key.to_owned()),
        }
    }
    let labels = values.into_iter().enumerate();
    let labels = labels.map(|(at, value)| (format!("{HOSTS_LABEL}{at}"), value));
    (labels.collect(), left_out)
}

/// What the queries for one host name get.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PublicHost {
    /// The alternative responses, with shares that add up to 1. Empty if policies exclude every ingress.
    pub choices: Vec<(f64, PublicTarget)>,
    /// False if the choices are a last resort.
    pub is_healthy: bool,
    /// The targets that are names, including those of the standbys.
    pub load_balancers: BTreeSet<String>,
}

/// The names of a zone: `shop.example.com`, or `.example.com` for a wildcard.
pub type PublicHosts = BTreeMap<String, PublicHost>;

/// Plans the responses of one zone.
#[derive(Debug)]
pub struct PublicHostPlanner {
    zone: String,
    /// In order of precedence for a name that several of them have.
    services: Vec<ServiceName>,
    /// The last ingresses of this region, and when they were seen.
    last_local: BTreeMap<ServiceName, (Vec<Arc<Endpoint>>, Timestamp)>,
}

/// An endpoint that has a target and host names.
struct PublicIngress<'a> {
    endpoint: &'a Arc<Endpoint>,
    target: PublicTarget,
    hosts: BTreeSet<&'a str>,
}

impl<'a> PublicIngress<'a> {
    fn read(endpoint: &'a Arc<Endpoint>) -> Option<Self> {
        // Only a proxy proves that its account may serve the service.
        let target = endpoint
            .labels
            .get(PUBLIC_TARGET_LABEL)
            .filter(|_| !endpoint.is_direct());
        let labels = endpoint.labels.iter().filter(|(key, _)| key.starts_with(HOSTS_LABEL));
        let is_valid = |key: &&str| {
            let name = key.strip_prefix('.').unwrap_or(key);
            parse_domain_name(name).is_some_and(|parsed| parsed == name)
        };
        let hosts: BTreeSet<_> = labels.flat_map(|(_, it)| it.split(' ')).filter(is_valid).collect();
        Some(Self {
            target: PublicTarget::parse(target?).ok().filter(|_| !hosts.is_empty())?,
            endpoint,
            hosts,
        })
    }
}

/// The ingresses with the most specific match. A wider wildcard elsewhere may be a listener that lacks the route.
fn find_serving<'a>(ingresses: &'a [PublicIngress<'a>], key: &str) -> Vec<&'a PublicIngress<'a>> {
    let wildcards = key.match_indices('.').map(|(at, _)| &key[at..]);
    let having = |host: &str| Vec::from_iter(ingresses.iter().filter(|it| it.hosts.contains(host)));
    let mut matches = [key].into_iter().chain(wildcards).map(having);
    matches.find(|it| !it.is_empty()).unwrap_or_default()
}

/// The ingresses whose state is not current.
struct UnconfirmedIngresses(BTreeSet<EndpointId>);

impl HealthObservations for UnconfirmedIngresses {
    fn endpoint(&self, id: &EndpointId) -> HealthState {
        let (left, fault) = (Duration::ZERO, FailureKind::Lost);
        match self.0.contains(id) {
            true => HealthState::Out { left, fault },
            false => HealthState::Up,
        }
    }

    fn uses_gateways(&self) -> bool {
        false
    }
}

impl PublicHostPlanner {
    #[must_use]
    pub fn new(zone: String, services: Vec<ServiceName>) -> Self {
        Self {
            zone,
            services,
            last_local: BTreeMap::new(),
        }
    }

    /// Returns the zone's names as of `view`. `is_connected` tells whether a peer's endpoints are still being updated.
    pub fn plan(&mut self, view: &View, is_connected: impl Fn(&RegionId) -> bool, now: Timestamp) -> PublicHosts {
        let mut hosts = PublicHosts::new();
        for service in &self.services {
            let entry = view.entry_of(service).cloned().unwrap_or_default();
            let is_local = |it: &Endpoint| Some(&it.locality.region) == view.region();
            let mut ingresses: Vec<_> = entry.endpoints.values().filter_map(PublicIngress::read).collect();
            let local = ingresses.iter().map(|it| it.endpoint).filter(|it| is_local(it));
            let local: Vec<_> = local.cloned().collect();

            // An ingress that lost its lease may still serve, and its names must not disappear during a restart.
            let (last_local, seen_at) = self.last_local.entry(service.clone()).or_insert((Vec::new(), now));
            let is_remembered = local.is_empty() && now.since(*seen_at) < REMEMBER_FOR;
            if is_remembered {
                ingresses.extend(last_local.iter().filter_map(PublicIngress::read));
            } else {
                (*last_local, *seen_at) = (local, now);
            }
            let is_unconfirmed = |it: &&Arc<Endpoint>| match is_local(it) {
                true => is_remembered,
                false => !is_connected(&it.locality.region),
            };
            let unconfirmed = ingresses.iter().map(|it| it.endpoint).filter(is_unconfirmed);
            let unconfirmed = UnconfirmedIngresses(unconfirmed.map(|it| it.id.clone()).collect());

            let covers_zone = |key: &str| key.starts_with('.') && self.zone.ends_with(key);
            let keys = ingresses.iter().flat_map(|it| &it.hosts).copied();
            let keys = keys.filter(|key| is_in_zone(key, &self.zone) || covers_zone(key));
            let mut by_ingresses = BTreeMap::new();
            for key in keys.chain([self.zone.as_str()]).collect::<BTreeSet<_>>() {
                let serving = find_serving(&ingresses, key);
                if !serving.is_empty() && !hosts.contains_key(key) {
                    let ids: Vec<_> = serving.iter().map(|it| &it.endpoint.id).collect();
                    let plan = || plan_host(view, &entry, &serving, &unconfirmed, now).unwrap_or_default();
                    hosts.insert(key.to_owned(), by_ingresses.entry(ids).or_insert_with(plan).clone());
                }
            }
        }
        hosts
    }
}

fn plan_host(
    view: &View,
    entry: &ServiceEntry,
    ingresses: &[&PublicIngress<'_>],
    unconfirmed: &UnconfirmedIngresses,
    now: Timestamp,
) -> Option<PublicHost> {
    let (region, first) = (view.region()?, ingresses.first()?.endpoint);
    let endpoints = ingresses
        .iter()
        .map(|it| (it.endpoint.id.clone(), Arc::clone(it.endpoint)));
    let entry = ServiceEntry {
        endpoints: endpoints.collect(),
        ..entry.clone()
    };
    let source = RouteSource {
        locality: Locality {
            region: region.clone(),
            zone: USERS_ZONE.parse().ok()?,
        },
        cluster: first.cluster.clone(),
        client: ClientAttributes {
            namespace: Some(first.service.namespace().clone()),
            ..ClientAttributes::default()
        },
    };
    let query = RouteQuery {
        view,
        entry: &entry,
        port: PUBLIC_SERVICE_PORT,
        subset: None,
        // Names the service for its policies even if it has lost its definition.
        routed_from: Some(&first.service),
        region: None,
        source: &source,
        prefer: &[],
        now,
    };
    let plan = build_plan(&query, unconfirmed);

    // An evacuated ingress may have been stopped since, so it is never the only response.
    let is_healthy = plan.level == PlanAvailability::Healthy && plan.tiers.iter().any(|tier| tier.keep > 0.0);
    let groups: Vec<(f64, Vec<&Arc<Endpoint>>)> = if is_healthy {
        let tiers = plan.tiers.iter().filter(|tier| tier.share > 0.0);
        let groups = tiers.map(|tier| (tier.share, tier.candidates.iter().map(|it| &it.endpoint).collect()));
        groups.collect()
    } else {
        let excluded = plan.excluded.iter();
        let permitted = excluded.filter(|it| !matches!(it.reason, RankReason::RegionExcluded(..)));
        let candidates = plan.candidates().map(|it| &it.endpoint);
        vec![(1.0, candidates.chain(permitted.map(|it| &it.endpoint)).collect())]
    };
    let mut shares = BTreeMap::new();
    for (share, endpoints) in groups {
        let members = ingresses
            .iter()
            .filter(|it| endpoints.iter().any(|one| one.id == it.endpoint.id));
        add_choices(&mut shares, share, &members.copied().collect::<Vec<_>>());
    }
    let choices = shares.into_iter().map(|(target, share)| (share, target)).collect();
    let names = ingresses.iter().filter(|it| matches!(it.target, PublicTarget::Name(_)));
    Some(PublicHost {
        choices,
        is_healthy,
        load_balancers: names.map(|it| it.target.to_string()).collect(),
    })
}

/// Divides `share` among ingresses. One response has all their addresses, but can have only one name.
fn add_choices(shares: &mut BTreeMap<PublicTarget, f64>, share: f64, ingresses: &[&PublicIngress<'_>]) {
    let weight = |it: &PublicIngress<'_>| f64::from(it.endpoint.weight.max(1));
    let total: f64 = ingresses.iter().map(|it| weight(it)).sum();
    let mut addresses = BTreeSet::new();
    for ingress in ingresses {
        if let PublicTarget::Addresses(own) = &ingress.target {
            addresses.extend(own.iter().copied());
        }
    }
    for ingress in ingresses {
        let target = match &ingress.target {
            PublicTarget::Addresses(_) => PublicTarget::Addresses(addresses.clone()),
            name @ PublicTarget::Name(_) => name.clone(),
        };
        *shares.entry(target).or_default() += share * weight(ingress) / total;
    }
}
