//! The drills that are in effect in a view, and how far a peer's drill is trusted. Deterministic, no I/O.

use std::{collections::BTreeSet, time::Duration};

use proto::admin::v1 as pb;

use super::View;
use crate::{
    model::{CatalogResource, ConfigObject, Endpoint, Gateway, Namespace, ObjectId, RegionId, ServiceName, Timestamp},
    rules::{
        Spec,
        drill_effect::{self, DrillAction, DrillEffectSpec, ServiceFault},
    },
};

/// A drill lasts at most a day. What expires later is an evacuation until further notice, which is not measured.
const MEASURED_EXPIRY_MAX: Duration = Duration::from_secs(25 * 3600);
/// The name of the effect that [`View::with_evacuation`] adds.
const PREDICTED_DRILL: &str = "predicted";

impl View {
    /// Iterates over the effects that are active at `now`. An ID's name is that of the drill, and its region is the
    /// drill's origin. Faults from peers are left out.
    pub fn drill_effects(&self, now: Timestamp) -> impl Iterator<Item = (&ObjectId, &DrillEffectSpec)> {
        self.drill_effects.iter().filter_map(move |(id, parsed)| {
            let Spec::DrillEffect(effect) = &parsed.rule else {
                return None;
            };
            let is_trusted = !effect.is_local() || Some(id.region()) == self.region();
            (is_trusted && effect.is_active(now)).then_some((id, &**effect))
        })
    }

    /// Returns the IDs of the drills for which proxies tag their traffic reports.
    #[must_use]
    pub fn measured_drills(&self, now: Timestamp) -> BTreeSet<String> {
        let overrides = self.overrides(now).map(|it| (it.id.as_str(), it.expires_at));
        let effects = self.drill_effects(now).map(|(id, it)| (id.name(), it.expires_at));
        let drills = overrides.chain(effects);
        let measured = drills.filter(|(_, expires_at)| expires_at.since(now) <= MEASURED_EXPIRY_MAX);
        measured.map(|(id, _)| id.to_owned()).collect()
    }

    /// Returns the view as it would be while a drill moves `percent` of the traffic away from `scope`. An invalid scope
    /// contains no endpoint, so it changes nothing.
    #[must_use]
    pub fn with_evacuation(&self, scope: &pb::EndpointScope, percent: u8, now: Timestamp) -> Self {
        let mut next = self.clone();
        let id = Namespace::parse(drill_effect::NAMESPACE)
            .and_then(|namespace| ObjectId::new(drill_effect::KIND, namespace, PREDICTED_DRILL, scope.region.parse()?));
        if let Ok(id) = id {
            let until = now.plus(MEASURED_EXPIRY_MAX);
            let body = drill_effect::build_evacuation_object(PREDICTED_DRILL, scope, percent, until);
            let object = ConfigObject {
                id,
                body: body.to_string().into(),
                created_at: now,
                generation: 1,
            };
            next.insert(CatalogResource::Object(object), &mut BTreeSet::new());
        }
        next
    }

    /// Returns the percentage of an endpoint's traffic that drills move away. Of several drills, the largest applies.
    #[must_use]
    pub fn evacuated_percent(&self, endpoint: &Endpoint, now: Timestamp) -> u8 {
        let of_region = self.overrides(now).filter(|it| it.region == endpoint.locality.region);
        let of_scope = self.drill_effects(now).filter_map(|(_, effect)| match &effect.action {
            DrillAction::Evacuate { scope, percent, .. } if scope.contains(endpoint) => Some(*percent),
            _ => None,
        });
        let outages = self
            .gateway_outages(endpoint.id.as_str(), &endpoint.locality.region, now)
            .map(|_| 100);
        let largest = of_region.map(|it| it.percent).chain(of_scope).chain(outages).max();
        largest.unwrap_or(0).min(100)
    }

    /// Whether a drill stops all requests between two regions. Only one of the two can cut their link.
    #[must_use]
    pub fn is_data_link_cut(&self, one: &RegionId, other: &RegionId, now: Timestamp) -> bool {
        let cuts = |(id, effect): (&ObjectId, &DrillEffectSpec)| match &effect.action {
            DrillAction::CutLink { peer, data: true } => [(one, other), (other, one)].contains(&(id.region(), peer)),
            _ => false,
        };
        one != other && self.drill_effects(now).any(cuts)
    }

    /// Whether a drill has taken a gateway out of use. Only the gateway's own region can do that.
    #[must_use]
    pub fn is_gateway_out(&self, gateway: &Gateway, now: Timestamp) -> bool {
        self.gateway_outages(gateway.id.as_str(), &gateway.region, now)
            .next()
            .is_some()
    }

    /// The same for an ingress of this region.
    #[doc(hidden)]
    #[must_use]
    pub fn is_ingress_out(&self, workload: &str, now: Timestamp) -> bool {
        self.region()
            .is_some_and(|own| self.gateway_outages(workload, own, now).next().is_some())
    }

    /// Whether a drill has taken a gateway out of use, and also closes the connections through it.
    #[must_use]
    pub fn is_gateway_drained(&self, gateway: &Gateway, now: Timestamp) -> bool {
        self.gateway_outages(gateway.id.as_str(), &gateway.region, now)
            .any(|drain| drain)
    }

    /// Whether a drill moves all traffic away from an endpoint, and also closes the connections to it.
    #[must_use]
    pub fn is_endpoint_drained(&self, endpoint: &Endpoint, now: Timestamp) -> bool {
        let mut outages = self.gateway_outages(endpoint.id.as_str(), &endpoint.locality.region, now);
        outages.any(|drain| drain)
            || self.drill_effects(now).any(|(_, effect)| match &effect.action {
                DrillAction::Evacuate { scope, percent, drain } => {
                    *drain && *percent >= 100 && scope.contains(endpoint)
                }
                _ => false,
            })
    }

    /// Iterates over the faults that this region's drills inject.
    pub fn injected_faults(&self, now: Timestamp) -> impl Iterator<Item = &ServiceFault> {
        self.drill_effects(now).filter_map(|(_, effect)| match &effect.action {
            DrillAction::Fault(fault) => Some(fault),
            _ => None,
        })
    }

    /// Whether a drill may change the routes to a service, which must then be rebuilt when it expires.
    #[must_use]
    pub fn has_routing_drill(&self, service: &ServiceName, now: Timestamp) -> bool {
        let changes_routes = |effect: &DrillEffectSpec| match &effect.action {
            DrillAction::Evacuate { scope, .. } => scope.service.as_ref().is_none_or(|only| only == service),
            DrillAction::CutLink { data, .. } => *data,
            DrillAction::GatewayOutage { .. } => true,
            DrillAction::Fault(_) => false,
        };
        self.overrides(now).next().is_some() || self.drill_effects(now).any(|(_, effect)| changes_routes(effect))
    }

    /// Yields `drain` of each outage of an east-west gateway, an ingress, or the endpoint of an egress gateway.
    fn gateway_outages(&self, name: &str, region: &RegionId, now: Timestamp) -> impl Iterator<Item = bool> {
        let own = self.drill_effects(now).filter(move |(id, _)| id.region() == region);
        own.filter_map(move |(_, effect)| match &effect.action {
            DrillAction::GatewayOutage { gateway, drain } if gateway.as_str() == name => Some(*drain),
            _ => None,
        })
    }
}
