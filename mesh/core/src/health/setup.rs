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
