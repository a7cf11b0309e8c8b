//! The description of an experiment: its setup, its events and the checks that judge it.

use super::{
    behavior::Behavior,
    check::Check,
    link::Impairment,
    load::{ClientSpec, PlannedCall},
    operation::Operation,
    topology::{Protocol, Region, Replica},
};

/// A scenario with more requests per second than this needs two cores for itself.
const SHARED_CPU_RATE_MAX: f64 = 150.0;

/// Which replicas of `pay` an event affects.
#[derive(Clone, Copy, Debug)]
pub(super) enum Replicas {
    All,
    In(Region),
    /// This many replicas of a region, from number 1.
    First(u8, Region),
}

impl Replicas {
    pub(super) fn contains(self, replica: Replica) -> bool {
        match self {
            _ if replica.hop > 0 => false,
            Self::All => true,
            Self::In(region) => replica.region == region,
            Self::First(count, region) => replica.region == region && replica.number <= count,
        }
    }
}

/// A change during a run.
#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Behave(Replicas, Behavior),
    /// The application dies and its proxy lives.
    StopListening(Replicas),
    /// The application and its proxy get SIGKILL.
    Kill(Replicas),
    /// Starts killed replicas again.
    Restart(Replicas),
    /// The machine dies: no reset, no response.
    PowerOff(Replicas),
    /// Starts replicas with new ids and addresses, then stops the old ones gracefully.
    Replace(Region),
    /// Changes the rate of the first client.
    Rate(f64),
    /// Impairs both directions of a link.
    Impair(Region, Region, Impairment),
    /// Impairs the direction from the first region to the second.
    ImpairOneWay(Region, Region, Impairment),
}

/// The routing rule that the operator has written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RoutingRule {
    /// Consistent hashing on the session header.
    StickySessions,
    /// A DestinationRule with the percentage of requests from `eu` for each region.
    Distribute([u32; 3]),
    /// A FailoverPolicy that excludes a region.
    DenyRegion(Region),
    /// A FailoverPolicy with a weight for each region; 0 leaves the region out.
    RegionWeights([u32; 3]),
}

/// An experiment in the WAN lab.
#[derive(Clone, Debug)]
pub struct Scenario {
    pub name: &'static str,
    pub summary: &'static str,
    /// How long the load continues after the first event.
    pub seconds: u32,
    pub checks: Vec<Check>,
    /// False if the scenario depends on a part that Envoy does not have, such as the registry.
    pub applies_to_envoy: bool,
    /// The seconds of load before the first event.
    pub(super) warm_up_seconds: u32,
    pub(super) protocol: Protocol,
    pub(super) replica_counts: [u8; 3],
    /// The replicas of a region are spread over this many zones. Clients are in the first.
    pub(super) zones: u8,
    /// Clients call `pay` through this many other services. Each has one replica in every region that runs `pay`.
    pub(super) relays: u8,
    pub(super) behaviors: [Behavior; 3],
    /// Decides when requests arrive and which of them fail.
    pub(super) seed: u32,
    /// The `capacity_rps` of each replica, by region; 0 leaves it unset.
    pub(super) declared_capacity: [u32; 3],
    pub(super) rule: Option<RoutingRule>,
    /// All regions have an AuthorizationPolicy that allows only the default client's `cluster.local` principal.
    pub(super) has_policy: bool,
    /// Only these regions have it, so they deny the clients of the others.
    pub(super) denies_guests: [bool; 3],
    /// All regions are declared the same mesh.
    pub(super) same_mesh: bool,
    pub(super) clients: Vec<ClientSpec>,
    /// In order, each with its second.
    pub(super) events: Vec<(u32, Event)>,
    /// What the operator does, each with its second.
    pub(super) operations: Vec<(u32, Operation)>,
}

impl Scenario {
    /// Three healthy HTTP replicas per region, and one client in `eu`.
    pub(super) fn new(name: &'static str, summary: &'static str, seconds: u32) -> Self {
        Self {
            name,
            summary,
            seconds,
            checks: Vec::new(),
            applies_to_envoy: true,
            warm_up_seconds: 4,
            protocol: Protocol::Http,
            replica_counts: [3; 3],
            zones: 1,
            relays: 0,
            seed: 0,
            behaviors: [Behavior::HEALTHY; 3],
            declared_capacity: [0; 3],
            rule: None,
            has_policy: false,
            denies_guests: [false; 3],
            same_mesh: false,
            clients: vec![ClientSpec::DEFAULT],
            events: Vec::new(),
            operations: Vec::new(),
        }
    }

    pub(super) fn with(mut self, set_up: impl FnOnce(&mut Self)) -> Self {
        set_up(&mut self);
        self
    }

    pub(super) fn at(mut self, second: u32, event: Event) -> Self {
        self.events.push((second, event));
        self
    }

    pub(super) fn operate(mut self, second: u32, operation: Operation) -> Self {
        self.operations.push((second, operation));
        self
    }

    pub(super) fn check(mut self, check: Check) -> Self {
        self.checks.push(check);
        self
    }

    /// Returns the scenario with other arrival times and failing requests. An `offset` of 0 keeps them.
    #[must_use]
    pub fn reseeded(self, offset: u32) -> Self {
        let seed = self.seed + offset;
        Self { seed, ..self }
    }

    /// Whether the request rate is so high that other runs on the same cores would distort the result.
    #[must_use]
    pub fn has_high_rate(&self) -> bool {
        let changes = self.events.iter().filter_map(|(_, event)| match event {
            Event::Rate(rate) => Some(*rate),
            _ => None,
        });
        let first = changes.fold(self.clients[0].rate, f64::max);
        let others: f64 = self.clients[1..].iter().map(|client| client.rate).sum();
        (first + others) * f64::from(self.relays + 1) > SHARED_CPU_RATE_MAX
    }

    /// Whether the scenario's AuthorizationPolicy denies this client.
    pub(super) fn denies(&self, client: &ClientSpec) -> bool {
        self.has_policy && client.service_account != ClientSpec::DEFAULT.service_account
    }

    /// The replicas that a region starts with.
    pub(super) fn replicas(&self, region: Region) -> Vec<Replica> {
        let numbers = 1..=self.replica_counts[region.index()];
        numbers.map(|number| Replica::of_pay(region, number)).collect()
    }

    pub(super) fn relay_replicas(&self, region: Region) -> Vec<Replica> {
        let hops = (1..=self.relays).filter(|_| self.replica_counts[region.index()] > 0);
        hops.map(|hop| Replica { region, number: 1, hop }).collect()
    }

    pub(super) fn zone_of(&self, replica: Replica) -> &'static str {
        ["a", "b", "c"][usize::from((replica.number - 1) % self.zones)]
    }

    /// The requests per second of a client at a time.
    pub(super) fn rate_at(&self, client: usize, time: f64) -> f64 {
        let changes = self.events.iter().filter_map(|(second, event)| match event {
            Event::Rate(rate) if client == 0 && f64::from(*second) <= time => Some(*rate),
            _ => None,
        });
        changes.fold(self.clients[client].rate, |_, rate| rate)
    }

    pub(super) fn plan_calls(&self, client: usize) -> Vec<PlannedCall> {
        let times = (-f64::from(self.warm_up_seconds), f64::from(self.seconds));
        let seed = self.seed << 8 | client as u32;
        let mut calls = self.clients[client].plan(seed, times, |time| self.rate_at(client, time));
        calls
            .iter_mut()
            .for_each(|call| call.is_get &= self.protocol == Protocol::Http);
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn high_rate_counts_rate_changes_and_all_clients() {
        let plain = || Scenario::new("test", "", 10);
        assert!(!plain().has_high_rate());
        assert!(
            plain()
                .at(0, Event::Rate(200.0))
                .at(5, Event::Rate(10.0))
                .has_high_rate()
        );
        assert!(plain().with(|s| s.clients.push(ClientSpec::DEFAULT)).has_high_rate());
    }
}
