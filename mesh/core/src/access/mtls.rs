//! The mutual TLS mode of each port of a workload, from the PeerAuthentication objects that select it.
//! Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use super::{DecisionReason, PolicyWorkload, compiled::get_workload_selector};
use crate::{
    model::{Labels, Namespace},
    rules::{
        Spec,
        access::{AccessRequest, MtlsMode, PeerAuthenticationSpec, UnspecifiedMode, is_root_namespace},
    },
    view::View,
};

/// The effective mTLS modes of one workload's ports. Workload-level objects override namespace-level ones, which
/// override mesh-wide ones. At each level, the oldest wins. A guardrail overrides them all.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EffectiveMtlsModes {
    ports: BTreeMap<u16, MtlsModeAndPolicy>,
    fallback: Option<MtlsModeAndPolicy>,
}

impl EffectiveMtlsModes {
    /// Compiles the PeerAuthentications in `view` that apply to `workload`.
    #[must_use]
    pub fn compile(view: &View, workload: &PolicyWorkload) -> Self {
        Self::for_labels(view, &workload.namespace, &workload.labels)
    }

    pub(crate) fn for_labels(view: &View, namespace: &Namespace, labels: &Labels) -> Self {
        let mut objects = view.peer_authentications(namespace);
        objects.retain(|parsed| get_workload_selector(parsed).is_some_and(|selector| labels.has_all(selector)));
        let objects = objects.into_iter().filter_map(|parsed| match &parsed.rule {
            Spec::PeerMode(object) => Some((parsed, object)),
            _ => None,
        });
        let objects: Vec<_> = objects.collect();
        // Fail closed: an unparsable object may have targeted this workload, so no other one overrides it.
        let unreadable = objects.iter().map(|(parsed, _)| *parsed).find(|it| it.fails_closed());
        if let Some(closed) = view.find_mtls_guardrail(namespace).or(unreadable) {
            return Self {
                ports: BTreeMap::new(),
                fallback: Some((MtlsMode::Strict, closed.object.id.to_string().into())),
            };
        }
        let first = |fits: &dyn Fn(bool, &PeerAuthenticationSpec) -> bool| {
            let mut objects = objects.iter().filter(|(_, object)| !object.has_only_annotations());
            let found = objects.find(|(parsed, object)| fits(is_root_namespace(parsed.object.id.namespace()), object));
            found.map(|(parsed, object)| (Arc::<str>::from(parsed.object.id.to_string()), *object))
        };
        let own = first(&|_, object| !object.selector.is_empty());
        let namespace = first(&|is_root, object| !is_root && object.selector.is_empty());
        let mesh = first(&|is_root, _| is_root);
        let ports = own.iter().flat_map(|(name, object)| {
            let ports = object.ports.iter();
            ports.filter_map(|(port, mode)| Some((*port, ((*mode)?, Arc::clone(name)))))
        });
        let mut levels = [&own, &namespace, &mesh].into_iter().flatten();
        Self {
            ports: ports.collect(),
            fallback: levels.find_map(|(name, object)| Some((object.mode?, Arc::clone(name)))),
        }
    }

    /// Returns the mode of an application port and the object that sets it.
    #[must_use]
    pub fn for_port(&self, port: u16) -> Option<&MtlsModeAndPolicy> {
        self.ports.get(&port).or(self.fallback.as_ref())
    }

    /// Whether `port`, or else any port, is `STRICT` and was not in `earlier`.
    pub(super) fn is_stricter(&self, earlier: &Self, port: Option<u16>) -> bool {
        let is_strict = |modes: &Self, port: u16| matches!(modes.for_port(port), Some((MtlsMode::Strict, _)));
        // Port 0 stands for those that neither lists.
        let mut ports = self.ports.keys().chain(earlier.ports.keys()).copied().chain([0]);
        let becomes_strict = |port: u16| is_strict(self, port) && !is_strict(earlier, port);
        match port {
            Some(port) => becomes_strict(port),
            None => ports.any(becomes_strict),
        }
    }

    /// Returns the reason if a plaintext connection must be rejected.
    #[must_use]
    pub fn plaintext_denial(&self, call: &AccessRequest<'_>) -> Option<DecisionReason> {
        if call.caller.is_some() {
            return None;
        }
        let effective = match call.to {
            Some(to) => self.for_port(to.port()),
            None => {
                // The port is unspecified, so pick the strictest or the most permissive port, as the query's
                // `UnspecifiedMode` requires.
                let wanted = call.unsaid == UnspecifiedMode::Against;
                let mut modes = self.ports.values();
                let odd = modes.find(|(mode, _)| (*mode == MtlsMode::Strict) == wanted);
                odd.or(self.fallback.as_ref())
            }
        };
        let (mode, object) = effective?;
        (*mode == MtlsMode::Strict).then(|| DecisionReason::Plain(Arc::clone(object)))
    }
}

/// An mTLS mode and the name of the object that sets it.
type MtlsModeAndPolicy = (MtlsMode, Arc<str>);
