//! DrillEffect, the object with which a running drill acts on proxies and on federation. Only the registry writes it.
//! Deterministic, no I/O.

use std::{fmt, time::Duration};

use proto::admin::v1 as pb;
use serde_json::{Value, json};

use crate::{
    model::{ClusterId, Endpoint, GatewayId, RegionId, ServiceName, Timestamp, Zone},
    rules::{SpecField, metadata::wrap_spec},
};

/// The name of the kind.
pub const KIND: &str = "DrillEffect";
/// The namespace of all effects. An effect's name is the ID of its drill.
pub const NAMESPACE: &str = "isthmus-system";

const DEFAULT_FAULT_STATUS: u16 = 500;

/// A parsed DrillEffect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DrillEffectSpec {
    /// Each process checks this against its own clock, so the effect also ends without a registry.
    pub expires_at: Timestamp,
    pub action: DrillAction,
}

/// What a drill does. The region that owns the object is the drill's origin.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DrillAction {
    /// Moves `percent` of the traffic away from the endpoints in `scope`.
    Evacuate {
        scope: EvacuationScope,
        percent: u8,
        /// At 100 %, open connections are closed too.
        drain: bool,
    },
    /// Disconnects the origin's registry from that of `peer`.
    CutLink {
        peer: RegionId,
        /// Requests cannot cross either.
        data: bool,
    },
    /// Takes one of the origin's gateways out of use.
    GatewayOutage {
        gateway: GatewayId,
        /// Open connections through it are closed too.
        drain: bool,
    },
    /// Makes a service's endpoints in the origin slow or failing.
    Fault(ServiceFault),
}

/// The endpoints of a region, narrowed by each further field that is set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EvacuationScope {
    pub region: RegionId,
    pub cluster: Option<ClusterId>,
    pub zone: Option<Zone>,
    pub service: Option<ServiceName>,
}

/// The delay and errors that a service's own proxies inject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceFault {
    pub service: ServiceName,
    /// Applies to every request, also to those that then fail.
    pub delay: Duration,
    pub error_percent: u8,
    /// The HTTP status of the errors.
    pub status: u16,
}

impl EvacuationScope {
    #[must_use]
    pub fn contains(&self, endpoint: &Endpoint) -> bool {
        self.region == endpoint.locality.region
            && self.cluster.as_ref().is_none_or(|it| *it == endpoint.cluster)
            && self.zone.as_ref().is_none_or(|it| *it == endpoint.locality.zone)
            && self.service.as_ref().is_none_or(|it| *it == endpoint.service)
    }

    #[must_use]
    pub fn is_whole_region(&self) -> bool {
        self.cluster.is_none() && self.zone.is_none() && self.service.is_none()
    }
}

/// Formats as `pay.shop in zone a in eu`.
impl fmt::Display for EvacuationScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(service) = &self.service {
            write!(f, "{service} in ")?;
        }
        if let Some(cluster) = &self.cluster {
            write!(f, "cluster {cluster} in ")?;
        }
        if let Some(zone) = &self.zone {
            write!(f, "zone {zone} in ")?;
        }
        write!(f, "{}", self.region)
    }
}

impl DrillEffectSpec {
    /// Whether the effect has not expired yet.
    #[must_use]
    pub fn is_active(&self, now: Timestamp) -> bool {
        now < self.expires_at
    }

    /// The only service that the effect applies to. `None` if it applies to all.
    #[must_use]
    pub fn service(&self) -> Option<&ServiceName> {
        match &self.action {
            DrillAction::Evacuate { scope, .. } => scope.service.as_ref(),
            DrillAction::Fault(fault) => Some(&fault.service),
            DrillAction::CutLink { .. } | DrillAction::GatewayOutage { .. } => None,
        }
    }

    /// Whether the effect applies only in its origin, and is never sent to peers.
    #[must_use]
    pub fn is_local(&self) -> bool {
        matches!(self.action, DrillAction::Fault(_))
    }

    /// Describes the effect, such as "evacuate 50 % of zone a in eu". A renewal does not change the text.
    #[must_use]
    pub fn describe(&self) -> String {
        let draining = |drain: &bool| if *drain { " and drain its connections" } else { "" };
        match &self.action {
            DrillAction::Evacuate { scope, percent, drain } => {
                format!("evacuate {percent} % of {scope}{}", draining(drain))
            }
            DrillAction::CutLink { peer, data: true } => format!("cut the registry and data links to {peer}"),
            DrillAction::CutLink { peer, data: false } => format!("cut the registry link to {peer}"),
            DrillAction::GatewayOutage { gateway, drain } => format!("take out gateway {gateway}{}", draining(drain)),
            DrillAction::Fault(fault) => {
                let delay = (!fault.delay.is_zero()).then(|| format!("a delay of {} ms", fault.delay.as_millis()));
                let (percent, status) = (fault.error_percent, fault.status);
                let errors = (percent > 0).then(|| format!("{percent} % errors with status {status}"));
                let parts: Vec<_> = delay.into_iter().chain(errors).collect();
                format!("inject {} into {}", parts.join(" and "), fault.service)
            }
        }
    }
}

/// Builds the effect of a drill whose evacuation, if any, has reached `percent`. A scope without a region means
/// `origin`. Returns `None` if a [`crate::model::TrafficOverride`] does all that the drill asks for.
#[must_use]
pub fn build_object(
    id: &str,
    spec: &pb::DrillSpec,
    origin: &RegionId,
    percent: u32,
    expires_at: Timestamp,
) -> Option<Value> {
    let (key, action) = if let Some(evacuation) = &spec.evacuate {
        let mut scope = evacuation.scope.clone().unwrap_or_default();
        if scope.cluster.is_empty() && scope.zone.is_empty() && scope.service.is_empty() && !evacuation.drain {
            return None;
        }
        if scope.region.is_empty() {
            scope.region = origin.to_string();
        }
        ("evacuate", build_evacuation(&scope, percent, evacuation.drain))
    } else if let Some(cut) = &spec.cut_link {
        ("cutLink", json!({"peer": cut.peer, "data": cut.data}))
    } else if let Some(outage) = &spec.gateway {
        ("gateway", json!({"id": outage.id, "drain": outage.drain}))
    } else {
        let fault = spec.fault.as_ref()?;
        let mut action =
            json!({"service": fault.service, "delayMs": fault.delay_ms, "errorPercent": fault.error_percent});
        if fault.status != 0 {
            action["status"] = fault.status.into();
        }
        ("fault", action)
    };
    Some(wrap_action(id, key, &action, expires_at))
}

/// Builds an effect that evacuates any scope, also a whole region.
pub(crate) fn build_evacuation_object(id: &str, scope: &pb::EndpointScope, percent: u8, until: Timestamp) -> Value {
    wrap_action(id, "evacuate", &build_evacuation(scope, percent.into(), false), until)
}

fn build_evacuation(scope: &pb::EndpointScope, percent: u32, drain: bool) -> Value {
    let mut action = json!({"region": scope.region, "percent": percent, "drain": drain});
    let narrowing = [
        ("cluster", &scope.cluster),
        ("zone", &scope.zone),
        ("service", &scope.service),
    ];
    for (key, value) in narrowing.into_iter().filter(|(_, value)| !value.is_empty()) {
        action[key] = value.as_str().into();
    }
    action
}

fn wrap_action(id: &str, key: &str, action: &Value, expires_at: Timestamp) -> Value {
    wrap_spec(KIND, NAMESPACE, id, &json!({"expiresAtMs": expires_at.0, key: action}))
}

/// Returns the services that must be exported to a peer before it receives the drill's effect. A fault has none, because
/// no peer receives it.
#[must_use]
pub fn exported_with(spec: &pb::DrillSpec) -> Vec<ServiceName> {
    let scope = spec.evacuate.as_ref().and_then(|evacuation| evacuation.scope.as_ref());
    let service = scope.and_then(|scope| ServiceName::parse(&scope.service).ok());
    service.into_iter().collect()
}

/// Reads the `spec` of a DrillEffect.
pub(in crate::rules) fn read_drill_effect(spec: &SpecField<'_>) -> Option<DrillEffectSpec> {
    let expires_at = spec.get("expiresAtMs").required().integer().map(Timestamp);
    let actions = [
        spec.get("evacuate").optional(read_evacuation),
        spec.get("cutLink").optional(read_link_cut),
        spec.get("gateway").optional(read_gateway_outage),
        spec.get("fault").optional(read_fault),
    ];
    let mut actions = actions.into_iter().flatten();
    let (Some(action), None) = (actions.next(), actions.next()) else {
        return spec.reject_as_none("needs exactly one of evacuate, cutLink, gateway and fault");
    };
    Some(DrillEffectSpec {
        expires_at: expires_at?,
        action: action?,
    })
}

fn read_evacuation(field: &SpecField<'_>) -> Option<DrillAction> {
    let region = field.get("region").required().parse();
    let (cluster, zone) = (field.get("cluster").parse(), field.get("zone").parse());
    let service = field.get("service").parse();
    let percent = field.get("percent").required().integer_in(1..=100);
    let drain = field.get("drain").flag();
    Some(DrillAction::Evacuate {
        scope: EvacuationScope {
            region: region?,
            cluster,
            zone,
            service,
        },
        percent: percent?,
        drain,
    })
}

fn read_link_cut(field: &SpecField<'_>) -> Option<DrillAction> {
    let data = field.get("data").flag();
    let peer = field.get("peer").required().parse()?;
    Some(DrillAction::CutLink { peer, data })
}

fn read_gateway_outage(field: &SpecField<'_>) -> Option<DrillAction> {
    let drain = field.get("drain").flag();
    let gateway = field.get("id").required().parse()?;
    Some(DrillAction::GatewayOutage { gateway, drain })
}

fn read_fault(field: &SpecField<'_>) -> Option<DrillAction> {
    let delay = Duration::from_millis(field.get("delayMs").integer().unwrap_or(0));
    let error_percent = field.get("errorPercent").integer_in(0..=100).unwrap_or(0);
    let status = field.get("status").integer_in(200..=599);
    Some(DrillAction::Fault(ServiceFault {
        service: field.get("service").required().parse()?,
        delay,
        error_percent,
        status: status.unwrap_or(DEFAULT_FAULT_STATUS),
    }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::{Spec, parse_object};

    fn evacuate(zone: &str, service: &str, drain: bool) -> pb::DrillSpec {
        let scope = pb::EndpointScope {
            zone: zone.to_owned(),
            service: service.to_owned(),
            ..pb::EndpointScope::default()
        };
        pb::DrillSpec {
            evacuate: Some(pb::Evacuation {
                scope: Some(scope),
                steps: Vec::new(),
                drain,
            }),
            ..pb::DrillSpec::default()
        }
    }

    fn describe(spec: &pb::DrillSpec) -> Option<String> {
        let object = build_object("drill-1", spec, &"eu".parse().unwrap(), 50, Timestamp(9))?;
        let (Some((_, Spec::DrillEffect(effect))), findings) = parse_object(&object) else {
            panic!("{object} is rejected");
        };
        assert!(findings.is_empty(), "{findings:?}");
        assert!(effect.is_active(Timestamp(8)) && !effect.is_active(Timestamp(9)));
        Some(effect.describe())
    }

    #[test]
    fn each_kind_of_drill_round_trips() {
        let mut specs = [(); 3].map(|()| pb::DrillSpec::default());
        specs[0].cut_link = Some(pb::LinkCut {
            peer: "us".to_owned(),
            data: true,
        });
        specs[1].gateway = Some(pb::GatewayOutage {
            id: "gw-1".to_owned(),
            drain: false,
        });
        specs[2].fault = Some(pb::FaultInjection {
            service: "pay.shop".to_owned(),
            delay_ms: 200,
            error_percent: 30,
            status: 0,
        });
        assert_eq!(
            specs.each_ref().map(|spec| describe(spec).unwrap()),
            [
                "cut the registry and data links to us",
                "take out gateway gw-1",
                "inject a delay of 200 ms and 30 % errors with status 500 into pay.shop"
            ]
        );
        assert!(specs.iter().all(|spec| exported_with(spec).is_empty()));
        let narrow = evacuate("a", "pay.shop", false);
        assert_eq!(describe(&narrow).unwrap(), "evacuate 50 % of pay.shop in zone a in eu");
        assert_eq!(exported_with(&narrow), [ServiceName::parse("pay.shop").unwrap()]);
    }

    #[test]
    fn whole_region_needs_an_effect_only_to_drain() {
        assert_eq!(describe(&evacuate("", "", false)), None);
        assert_eq!(
            describe(&evacuate("", "", true)).unwrap(),
            "evacuate 50 % of eu and drain its connections"
        );
    }

    #[test]
    fn invalid_narrowing_field_is_rejected_instead_of_widening_the_scope() {
        let action = json!({"region": "eu", "service": "Not A Name", "percent": 100});
        let (read, findings) = parse_object(&wrap_action("drill-1", "evacuate", &action, Timestamp(9)));
        assert!(read.is_none());
        assert_eq!(findings[0].path, "spec.evacuate.service");
    }
}
