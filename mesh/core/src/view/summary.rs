//! What a sidecar knows of the rules that it has not loaded: enough to call a cluster IP while the registry is down, without
//! weakening any of them. Deterministic, no I/O.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::View;
use crate::model::{BODY_BYTES_MAX, ConfigObject, Labels, Namespace, ObjectId, RegionId, Timestamp};

const KIND: &str = "RuleSummary";

/// The rules of one namespace, as far as they restrict its clients. The registry derives it and sends it as an object.
/// Most edits of a rule leave it unchanged.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleSummary(pub BTreeSet<RuleFact>);

/// The part of one rule that matters to a client that does not have it. Services are named without their namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum RuleFact {
    /// The workloads with these labels treat clients by their identity.
    Policy(Labels),
    /// The workloads with these labels verify tokens.
    Tokens(Labels),
    /// Clients of this service must use mutual TLS.
    MutualTls(Box<str>),
    /// This service's routes set only timeouts and retries, and perhaps this port.
    PlainRoutes(Box<str>, Option<u16>),
    /// All routes of this service lead to subsets.
    SubsetRoutes(Box<str>),
    /// Any service may have any route.
    UnknownRoutes,
}

impl RuleSummary {
    fn unknown() -> Self {
        Self([RuleFact::Policy(Labels::default()), RuleFact::UnknownRoutes].into())
    }

    #[must_use]
    pub fn object_id(namespace: &Namespace, region: &RegionId) -> ObjectId {
        ObjectId::new(KIND, namespace.clone(), "rules", region.clone()).expect("the kind and name are valid")
    }

    /// A summary that is too large for an object is sent as unreadable, which sidecars take for the strictest one.
    #[must_use]
    pub fn to_object(&self, id: ObjectId) -> ConfigObject {
        let body = serde_json::to_string(self)
            .ok()
            .filter(|body| body.len() <= BODY_BYTES_MAX);
        ConfigObject {
            id,
            body: body.as_deref().unwrap_or("null").into(),
            created_at: Timestamp(0),
            generation: 1,
        }
    }
}

impl View {
    pub(super) fn is_summary(&self, id: &ObjectId) -> bool {
        id.kind() == KIND && Some(id.region()) == self.region()
    }

    /// Parses a namespace's summary, which is rarely needed. Empty in a view that has all rules.
    pub(crate) fn rule_summary(&self, namespace: &Namespace) -> RuleSummary {
        match self.summaries.get(namespace) {
            Some(object) => serde_json::from_str(&object.body).unwrap_or_else(|_| RuleSummary::unknown()),
            None => RuleSummary::default(),
        }
    }
}
