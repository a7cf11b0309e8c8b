//! Finds the mistakes in a service's set-up that clients notice only in a switch of regions. Deterministic, no I/O.

use crate::{
    model::{PUBLIC_TARGET_LABEL, ServiceName},
    view::View,
};

/// Describes this region's mistake with a single-active service or one of public DNS, and its fix.
#[doc(hidden)]
#[must_use]
pub fn find_misconfiguration(view: &View, name: &ServiceName) -> Option<String> {
    let (own, (service, entry)) = view.region().zip(view.service(name))?;
    let local = entry.endpoints.values().find(|it| it.locality.region == *own)?;
    if entry.is_single_active() && service.headless {
        return Some("it is headless, so clients would stay with a demoted writer; give it a cluster IP".to_owned());
    }
    let mut peers = service.origins.iter().filter(|it| *it != own);
    let peer = peers.find(|it| !service.exported_to.includes(it))?;
    (entry.is_single_active() || local.labels.get(PUBLIC_TARGET_LABEL).is_some())
        .then(|| format!("{peer} could not switch to {own}; run `isthmus export {name} --to {peer}` in {own}"))
}

/// Whether the routes of its namespace name the service only with weight 0, as Flagger does with a canary between rollouts.
#[doc(hidden)]
#[must_use]
pub fn is_zero_weight_backend(view: &View, name: &ServiceName) -> bool {
    let kinds = ["VirtualService", "HTTPRoute", "GRPCRoute"].into_iter();
    let objects = kinds.flat_map(|kind| view.local_objects_in(kind, name.namespace()));
    let rules = objects.filter_map(|it| it.rule.routes()).flat_map(|it| &it.rules);
    let backends = rules.flat_map(|rule| rule.action.backends());
    let own = backends.filter(|it| it.to.host.service() == Some(name));
    own.map(|it| it.weight).max() == Some(0)
}
