//! Keeps the services that ServiceSelectors add at run time up to date. `select` decides which those are. Services from
//! the configuration file are unaffected.

mod departures;
mod select;
#[cfg(test)]
mod tests;

use std::{sync::Arc, time::Duration};

use mesh::{model::View, runtime::clock, subscribe::ViewReader};
use tokio::sync::watch;
use tracing::warn;

use self::{departures::Departures, select::select_services};
use super::{LiveConfig, pod_state::ReportedPod};

/// How often to retry services that the registry rejected.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// Follows the view and the pod until the view channel closes.
pub(crate) async fn sync_selected_services(
    settings: Arc<LiveConfig>,
    mut views: ViewReader,
    mut pods: watch::Receiver<ReportedPod>,
) {
    let (mut seen, mut logged) = (None::<Arc<View>>, Vec::new());
    let mut departures = Departures::default();
    let mut applied = None;
    loop {
        let pod = pods.borrow_and_update().clone();
        if applied.as_ref() != Some(&pod) {
            settings.set_pod_metadata(&pod);
        }
        let (view, config, now) = (views.load(), settings.current(), clock::now());
        let is_same = seen.as_ref().is_some_and(|seen| seen.has_same_mesh_objects(&view));
        let mut selection = select_services(&view, &config, &pod);
        let due = departures.delay(&mut selection, now);
        if !is_same || config.selected != selection.services || config.live_pod != selection.pod {
            settings.set_selected_services(selection.services, selection.pod);
        }
        if selection.missing != logged {
            for (service, port, name) in &selection.missing {
                warn!(%service, port, "not served: no container has a port called {name}");
            }
            logged = selection.missing;
        }
        (seen, applied) = (Some(view), Some(pod));
        tokio::select! {
            changed = views.changed() => if changed.is_err() { return },
            Ok(()) = pods.changed() => {}
            () = tokio::time::sleep_until(due.unwrap_or(now + RETRY_INTERVAL)) => {}
        }
    }
}
