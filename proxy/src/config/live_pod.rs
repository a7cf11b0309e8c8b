//! The part of the configuration that follows the proxy's Kubernetes pod at run time.

use std::collections::{BTreeMap, BTreeSet};

use super::LocalService;

/// What the pod's current state adds to the configuration. Empty outside Kubernetes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LivePod {
    /// Replaces `workload.labels`.
    pub labels: Option<BTreeMap<String, String>>,
    /// The keys by which rules select the pod, if it may have more labels than it can register.
    pub selected_label_keys: BTreeSet<String>,
    /// The hostname in the pod's EndpointSlices, used if `workload.hostname` is not set.
    pub hostname: String,
    /// `None` if the proxy's own health checks decide.
    pub readiness: Option<PodReadiness>,
    /// Service ports that the inbound listener serves but that are not registered, such as those of a Service whose
    /// EndpointSlices do not list the pod yet. Policies need their protocols.
    pub unregistered: Vec<LocalService>,
    /// Whether a service that selects the workload is tagged as handling personal data. Also set outside Kubernetes.
    pub has_personal_data: bool,
}

/// A pod's conditions in an EndpointSlice, from the least to the most ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PodReadiness {
    Terminating,
    NotReady,
    ServingWhileTerminating,
    /// Possible only with `publishNotReadyAddresses`.
    ReadyWhileTerminating,
    Ready,
}

impl PodReadiness {
    /// Whether kube-proxy may send the pod new connections.
    #[must_use]
    pub fn accepts_requests(self) -> bool {
        self >= Self::ServingWhileTerminating
    }
}
