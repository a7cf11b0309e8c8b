//! Renders the status of Gateways, ListenerSets, routes and BackendTLSPolicies. Other controllers' entries are
//! preserved. Deterministic, no I/O.

use std::{collections::BTreeMap, net::IpAddr};

use kube::core::DynamicObject;
use mesh::{
    edge::{self, GatewayStatus, ListenerSetStatus, ListenerStatus},
    identity::system,
    model::ObjectId,
};
use serde_json::{Value, json};

use super::{
    super::{
        condition::{StatusCondition, patch_if_different},
        kinds::ClusterObject,
        objects::{ObjectSyncOutcome, RegistrySyncReport},
        pending_write::{KubeWriteOp, PendingKubeWrite},
        rules::{
            object::convert_object,
            status::{CONTROLLER, build_accepted_condition, is_gateway_parent_status},
        },
    },
    address::{GatewayAddressError, is_same_address},
    resources::RESERVED_PORTS,
    selection::OwnParents,
};
use crate::{discovery::ObjectName, pod::get_json_array, rule_object::GATEWAY_API};

/// The Gateway API's limit of a policy's `status.ancestors`.
const ANCESTORS_MAX: usize = 16;

/// What a Gateway asks of its Deployment and Service, and their state.
pub(super) struct GatewayDeployment {
    pub(super) name: ObjectName,
    pub(super) has_parameters: bool,
    pub(super) requested: Result<Option<IpAddr>, GatewayAddressError>,
    pub(super) addresses: Vec<Value>,
    /// Whether a pod has had its routes and certificates for the Deployment's `minReadySeconds`.
    pub(super) is_available: bool,
}

impl GatewayDeployment {
    /// No workload can register there, and the Secrets there are the control plane's.
    pub(super) fn is_in_system_namespace(&self) -> bool {
        &*self.name.namespace == system::NAMESPACE
    }
}

pub(super) struct EvaluatedGateway {
    pub(super) status: GatewayStatus,
    pub(super) deployment: GatewayDeployment,
}

pub(super) struct StatusRenderer<'a> {
    own: &'a OwnParents,
    gateways: &'a BTreeMap<ObjectName, EvaluatedGateway>,
    report: &'a RegistrySyncReport,
    now: &'a str,
    listener_sets: BTreeMap<ObjectName, &'a ListenerSetStatus>,
    /// By a route's kind, its name and the index of its parent.
    parents: BTreeMap<(&'a str, ObjectName, usize), &'a [edge::StatusCondition]>,
    /// The Gateways that use each BackendTLSPolicy.
    ancestors: BTreeMap<ObjectName, Vec<(&'a ObjectName, &'a [edge::StatusCondition])>>,
}

impl<'a> StatusRenderer<'a> {
    pub(super) fn new(
        own: &'a OwnParents,
        gateways: &'a BTreeMap<ObjectName, EvaluatedGateway>,
        report: &'a RegistrySyncReport,
        now: &'a str,
    ) -> Self {
        let mut renderer = Self {
            own,
            gateways,
            report,
            now,
            listener_sets: BTreeMap::new(),
            parents: BTreeMap::new(),
            ancestors: BTreeMap::new(),
        };
        let name_of = |id: &ObjectId| ObjectName::new(id.namespace().as_str(), id.name());
        for (gateway, EvaluatedGateway { status, .. }) in gateways {
            for set in &status.listener_sets {
                let name = ObjectName::new(set.name.namespace.as_str(), &set.name.name);
                renderer.listener_sets.insert(name, set);
            }
            for parent in &status.routes {
                let key = (parent.route.kind(), name_of(&parent.route), parent.parent_index);
                renderer.parents.insert(key, &parent.conditions);
            }
            for policy in &status.policies {
                let ancestors = renderer.ancestors.entry(name_of(&policy.policy)).or_default();
                ancestors.push((gateway, &policy.conditions));
            }
        }
        renderer
    }

    /// The status patches that are due. Those of Gateways come first, since there may be thousands of routes.
    pub(super) fn plan_writes(&self, objects: &[ClusterObject<'_>]) -> Vec<PendingKubeWrite> {
        let mut objects: Vec<_> = objects
            .iter()
            .filter(|(it, _)| it.resource.group == GATEWAY_API)
            .collect();
        objects.sort_by_key(|(source, _)| source.kind != "Gateway");
        let plan = |entry: &ClusterObject<'_>| {
            let (source, object) = entry;
            Some(KubeWriteOp::Status(self.render(entry)?).for_object(&source.resource, object))
        };
        objects.into_iter().filter_map(plan).collect()
    }

    /// The status fields that must change, or `None` if up to date or not known yet.
    fn render(&self, entry: &ClusterObject<'_>) -> Option<Value> {
        let (source, object) = entry;
        if !self.own.needs(entry) {
            return replace_own_entries(object, "parents", Vec::new())
                .or_else(|| replace_own_entries(object, "ancestors", Vec::new()));
        }
        let (key, rule) = convert_object(source, object)?;
        let mut rejection = match self.report.find_outcome(&key, &rule)? {
            ObjectSyncOutcome::Accepted(_) => None,
            outcome => Some(build_accepted_condition(object, outcome)),
        };
        if let Some(rejection) = rejection.as_mut().filter(|_| !source.kind.ends_with("Route")) {
            "Invalid".clone_into(&mut rejection.reason);
        }
        let name = ObjectName::from_metadata(&object.metadata);
        match (source.kind, rejection) {
            ("ReferenceGrant", _) => None,
            ("Gateway" | "ListenerSet", Some(rejection)) => {
                let conditions = self.render_own_conditions(object, &reject("Invalid", rejection.message));
                patch_if_different(object, json!({"conditions": conditions}))
            }
            ("Gateway", None) => patch_if_different(object, self.render_gateway(object, self.gateways.get(&name)?)),
            ("ListenerSet", None) => {
                let set = self.listener_sets.get(&name)?;
                let conditions = self.render_own_conditions(object, &convert_conditions(&set.conditions));
                let listeners = self.render_listeners(object, &set.listeners);
                patch_if_different(object, json!({"conditions": conditions, "listeners": listeners}))
            }
            ("BackendTLSPolicy", rejection) => self.render_policy(object, &name, rejection.as_ref()),
            (kind, rejection) => self.render_route(object, kind, &name, rejection.as_ref()),
        }
    }

    fn render_gateway(&self, object: &DynamicObject, gateway: &EvaluatedGateway) -> Value {
        let EvaluatedGateway { status, deployment } = gateway;
        let mut addresses = deployment.addresses.clone();
        if let Ok(Some(requested)) = deployment.requested {
            addresses.retain(|address| is_same_address(&address["value"], requested));
        }
        let mut conditions = convert_conditions(&status.conditions);
        add_faults(
            &mut conditions,
            find_deployment_faults(deployment, !addresses.is_empty()),
        );
        // DNS records are made from the address, so it appears with the first available pod, and then stays.
        if !deployment.is_available && get_json_array(&object.data["status"], "addresses").is_empty() {
            addresses.clear();
        }
        json!({
            "addresses": addresses,
            "conditions": self.render_own_conditions(object, &conditions),
            "listeners": self.render_listeners(object, &status.listeners),
            // Earlier versions of the CRD drop the field.
            "attachedListenerSets": object.data["spec"].get("allowedListeners").map(|_| status.attached_listener_sets),
        })
    }

    fn render_listeners(&self, object: &DynamicObject, listeners: &[ListenerStatus]) -> Vec<Value> {
        let held = get_json_array(&object.data["status"], "listeners");
        let render = |listener: &ListenerStatus| {
            let old = held.iter().find(|old| old["name"] == *listener.name);
            let mut conditions = convert_conditions(&listener.conditions);
            add_faults(&mut conditions, find_port_faults(object, &listener.name));
            let kinds = listener.supported_kinds.iter();
            json!({
                "name": listener.name,
                "supportedKinds": kinds.map(|kind| json!({"group": GATEWAY_API, "kind": kind})).collect::<Vec<_>>(),
                "attachedRoutes": listener.attached_routes,
                "conditions": self.render_conditions(object, old, &conditions),
            })
        };
        listeners.iter().map(render).collect()
    }

    fn render_route(
        &self,
        route: &DynamicObject,
        kind: &str,
        name: &ObjectName,
        rejection: Option<&StatusCondition>,
    ) -> Option<Value> {
        let render = |(at, parent): (usize, &Value)| {
            let conditions = match rejection {
                Some(rejection) => vec![rejection.clone()],
                None => convert_conditions(self.parents.get(&(kind, name.clone(), at))?),
            };
            let old = list_own_entries(route, "parents").find(|old| old["parentRef"] == *parent);
            let conditions = self.render_conditions(route, old, &conditions);
            Some(json!({"parentRef": parent, "controllerName": CONTROLLER, "conditions": conditions}))
        };
        let parents = get_json_array(&route.data["spec"], "parentRefs").iter().enumerate();
        let parents = parents.filter(|(_, parent)| self.own.has(route, parent));
        replace_own_entries(route, "parents", parents.filter_map(render).collect())
    }

    fn render_policy(
        &self,
        policy: &DynamicObject,
        name: &ObjectName,
        rejection: Option<&StatusCondition>,
    ) -> Option<Value> {
        let render = |gateway: &ObjectName, conditions: &[StatusCondition]| {
            let (namespace, name) = (&*gateway.namespace, &*gateway.name);
            let ancestor = json!({"group": GATEWAY_API, "kind": "Gateway", "namespace": namespace, "name": name});
            let old = list_own_entries(policy, "ancestors").find(|old| old["ancestorRef"] == ancestor);
            let conditions = self.render_conditions(policy, old, conditions);
            json!({"ancestorRef": ancestor, "controllerName": CONTROLLER, "conditions": conditions})
        };
        let mut entries = Vec::new();
        if let Some(rejection) = rejection {
            // The registry may have no version of the policy, so its Gateways are found by its targets.
            let targets = get_json_array(&policy.data["spec"], "targetRefs");
            for (gateway, evaluated) in self.gateways {
                let backends = evaluated.status.backends.iter();
                let mut backends = backends.filter(|it| it.namespace().as_str() == &*name.namespace);
                if backends.any(|backend| targets.iter().any(|target| target["name"] == backend.name())) {
                    entries.push(render(gateway, std::slice::from_ref(rejection)));
                }
            }
        } else {
            let ancestors = self.ancestors.get(name).into_iter().flatten();
            entries.extend(ancestors.map(|(gateway, conditions)| render(gateway, &convert_conditions(conditions))));
        }
        let all = get_json_array(&policy.data["status"], "ancestors");
        entries.truncate(ANCESTORS_MAX.saturating_sub(all.iter().filter(|it| !is_own_entry(it)).count()));
        replace_own_entries(policy, "ancestors", entries)
    }

    /// An object's `status.conditions`. Those whose type has a domain belong to others.
    fn render_own_conditions(&self, object: &DynamicObject, conditions: &[StatusCondition]) -> Vec<Value> {
        let held = &object.data["status"];
        let mut rendered = self.render_conditions(object, Some(held), conditions);
        let is_foreign = |it: &&Value| it["type"].as_str().is_some_and(|kind| kind.contains('/'));
        rendered.extend(get_json_array(held, "conditions").iter().filter(is_foreign).cloned());
        rendered
    }

    /// `old` is the part of the object's status whose `conditions` are replaced.
    fn render_conditions(&self, object: &DynamicObject, old: Option<&Value>, new: &[StatusCondition]) -> Vec<Value> {
        let old = old.map_or(&Value::Null, |old| &old["conditions"]);
        new.iter()
            .map(|it| it.to_json(&object.metadata, old, self.now))
            .collect()
    }
}

/// Replaces the true conditions of the same types.
fn add_faults(conditions: &mut [StatusCondition], faults: Vec<StatusCondition>) {
    for fault in faults {
        let is_replaced = |it: &&mut StatusCondition| it.condition_type == fault.condition_type && it.is_true;
        if let Some(condition) = conditions.iter_mut().find(is_replaced) {
            *condition = fault;
        }
    }
}

fn reject(reason: &str, message: String) -> Vec<StatusCondition> {
    vec![
        StatusCondition::new("Accepted", false, reason, message),
        StatusCondition::new("Programmed", false, "Invalid", "see the condition Accepted"),
    ]
}

/// The false conditions of a listener whose port the Service leaves out.
fn find_port_faults(object: &DynamicObject, listener: &str) -> Vec<StatusCondition> {
    let mut listeners = get_json_array(&object.data["spec"], "listeners").iter();
    let written = listeners.find(|it| it["name"] == listener);
    let reserved = written.and_then(|it| RESERVED_PORTS.into_iter().find(|port| it["port"] == *port));
    reserved.map_or(Vec::new(), |port| {
        let message = format!("the ingress's pod uses port {port} itself; choose another");
        reject("PortUnavailable", message)
    })
}

/// The false conditions that a Gateway's namespace, parameters, addresses and pods cause.
fn find_deployment_faults(deployment: &GatewayDeployment, has_address: bool) -> Vec<StatusCondition> {
    let unprogrammed = |reason, message: String| StatusCondition::new("Programmed", false, reason, message);
    let name = &deployment.name;
    let fault = match &deployment.requested {
        _ if deployment.is_in_system_namespace() => {
            let message = format!("an ingress cannot run in {}; use another namespace", system::NAMESPACE);
            return reject("Invalid", message);
        }
        _ if deployment.has_parameters => {
            let message = "spec.infrastructure.parametersRef: not supported; set the chart's ingress values";
            return reject("InvalidParameters", message.to_owned());
        }
        Err(error @ GatewayAddressError::UnsupportedType(_)) => return reject("UnsupportedAddress", error.to_string()),
        Err(error) => unprogrammed("AddressNotUsable", error.to_string()),
        Ok(Some(address)) if !has_address => unprogrammed(
            "AddressNotUsable",
            format!("Service {name} does not have {address}; check its events and the controller's log"),
        ),
        Ok(None) if !has_address => unprogrammed(
            "AddressNotAssigned",
            format!("Service {name} has no address; check its events and the controller's log"),
        ),
        Ok(_) if !deployment.is_available => unprogrammed("Pending", format!("Deployment {name} has no ready pod")),
        Ok(_) => return Vec::new(),
    };
    vec![fault]
}

fn convert_conditions(conditions: &[edge::StatusCondition]) -> Vec<StatusCondition> {
    let convert =
        |it: &edge::StatusCondition| StatusCondition::new(it.kind, it.is_true, it.reason, it.message.as_str());
    conditions.iter().map(convert).collect()
}

/// Whether an item of `status.parents` or `status.ancestors` is written here.
fn is_own_entry(entry: &Value) -> bool {
    entry["controllerName"] == CONTROLLER && (is_gateway_parent_status(entry) || entry["ancestorRef"].is_object())
}

fn list_own_entries<'a>(object: &'a DynamicObject, key: &str) -> impl Iterator<Item = &'a Value> + use<'a> {
    let entries = get_json_array(&object.data["status"], key).iter();
    entries.filter(|entry| is_own_entry(entry))
}

/// Ignores where our entries are in the list, so that controllers do not reorder it in turns.
fn replace_own_entries(object: &DynamicObject, key: &str, own: Vec<Value>) -> Option<Value> {
    if list_own_entries(object, key).eq(&own) {
        return None;
    }
    let others = get_json_array(&object.data["status"], key).iter();
    let others = others.filter(|entry| !is_own_entry(entry)).cloned();
    Some(json!({key: others.chain(own).collect::<Vec<_>>()}))
}
