//! BackendTLSPolicy: TLS from the ingress to a backend. Deterministic, no I/O.

use std::{collections::BTreeMap, sync::Arc};

use super::{condition::Problem, references::resolve_authorities};
use crate::{
    model::{ObjectId, ServiceName},
    rules::{
        ParsedObject, Spec,
        gateway::{BackendTlsPolicySpec, SubjectAltName},
    },
    view::View,
};

/// How to verify a backend.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct BackendTls {
    /// The SNI. The certificate must be valid for it, unless there are `subject_alt_names`.
    pub hostname: Arc<str>,
    /// PEM texts of the CA certificates. Empty for the system's.
    pub authorities: Vec<Arc<str>>,
    /// If not empty, the certificate must have one of these.
    pub subject_alt_names: Vec<SubjectAltName>,
}

/// What the BackendTLSPolicies say about a service port.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackendTlsDecision<'a> {
    /// No policy applies.
    Plain,
    Tls(&'a Arc<BackendTls>),
    /// A policy applies, but one of its references is invalid. Requests must fail.
    Invalid,
}

#[derive(Debug)]
pub(super) struct ResolvedPolicy {
    pub(super) id: ObjectId,
    pub(super) spec: Arc<BackendTlsPolicySpec>,
    tls: Arc<BackendTls>,
    pub(super) unresolved: Option<Problem>,
    pub(super) rejected: Option<Problem>,
}

/// The BackendTLSPolicies of a region.
#[derive(Debug, Default)]
pub(super) struct BackendPolicies {
    pub(super) all: Vec<ResolvedPolicy>,
    by_service: BTreeMap<ServiceName, Vec<SectionPolicy>>,
}

/// A port name, or `None` for all ports, and the index of its oldest policy.
type SectionPolicy = (Option<Box<str>>, usize);

impl BackendPolicies {
    pub(super) fn resolve(view: &View) -> Self {
        let mut policies = Self::default();
        for parsed in ParsedObject::oldest_first(view.local_objects_of("BackendTLSPolicy")) {
            if let Spec::BackendTls(spec) = &parsed.rule {
                policies.add(view, &parsed.object.id, spec);
            }
        }
        policies
    }

    fn add(&mut self, view: &View, id: &ObjectId, spec: &Arc<BackendTlsPolicySpec>) {
        let (authorities, unresolved) = resolve_authorities(view, id, &spec.authorities, "InvalidKind");
        let mut has_target = spec.targets.is_empty();
        for (service, section) in &spec.targets {
            let sections = self.by_service.entry(service.clone()).or_default();
            if sections.iter().all(|(other, _)| other != section) {
                sections.push((section.clone(), self.all.len()));
                has_target = true;
            }
        }
        let rejected = match &unresolved {
            _ if !has_target => Some(Problem::new("Conflicted", "an older policy has the same target")),
            Some(problem) if authorities.is_empty() => Some(Problem::new("NoValidCACertificate", &*problem.message)),
            _ => None,
        };
        let tls = BackendTls {
            hostname: Arc::clone(&spec.hostname),
            authorities,
            subject_alt_names: spec.subject_alt_names.clone(),
        };
        self.all.push(ResolvedPolicy {
            id: id.clone(),
            spec: Arc::clone(spec),
            tls: Arc::new(tls),
            unresolved,
            rejected,
        });
    }

    /// A policy for the port's name wins over one for the whole service.
    pub(super) fn decide(&self, view: &View, service: &ServiceName, port: u16) -> BackendTlsDecision<'_> {
        let Some(sections) = self.by_service.get(service) else {
            return BackendTlsDecision::Plain;
        };
        let ports = view.service(service).map_or(&[][..], |(service, _)| &service.ports);
        let name = ports.iter().find(|it| it.number == port).map(|it| it.name.as_str());
        // The catalog drops long port names. Such a port must not fall back to plaintext.
        let is_dropped = |section: &str| name == Some("") && ports.iter().all(|it| it.name != section);
        let find_dropped = || {
            sections
                .iter()
                .find(|(section, _)| section.as_deref().is_some_and(is_dropped))
        };
        let find = |name: Option<&str>| sections.iter().find(|(section, _)| section.as_deref() == name);
        let found = find(name).or_else(find_dropped).or_else(|| find(None));
        match found.map(|(_, at)| &self.all[*at]) {
            None => BackendTlsDecision::Plain,
            Some(policy) if policy.unresolved.is_some() => BackendTlsDecision::Invalid,
            Some(policy) => BackendTlsDecision::Tls(&policy.tls),
        }
    }
}
