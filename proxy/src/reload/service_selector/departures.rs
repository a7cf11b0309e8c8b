//! Delays a pod's departure from a Service, so that no request fails when a label or selector moves.

use std::{mem, time::Duration};

use tokio::time::Instant;

use super::select::Selection;
use crate::config::{LocalService, live_pod::PodReadiness};

/// How long a ready pod stays registered. Meanwhile its successor registers, or it appears in another EndpointSlice.
pub(super) const REGISTERED_FOR: Duration = Duration::from_millis(200);
/// How long the pod accepts requests from clients that have not learned of the change. Those in other regions need
/// up to half a second more.
pub(super) const SERVED_FOR: Duration = Duration::from_millis(700);

/// The service ports that a pod has recently left.
#[derive(Default)]
pub(super) struct Departures {
    /// The previous selection's services, and whether the pod was ready in them.
    previous: Vec<LocalService>,
    was_ready: bool,
    leaving: Vec<Departure>,
}

struct Departure {
    service: LocalService,
    registered_until: Instant,
    served_until: Instant,
}

impl Departures {
    /// Adds the services that the pod is leaving to `selection`. Returns when to call again, if there are any.
    pub(super) fn delay(&mut self, selection: &mut Selection, now: Instant) -> Option<Instant> {
        if selection.pod.readiness.is_none() {
            *self = Self::default();
            return None;
        }
        let is_ready = selection.pod.readiness == Some(PodReadiness::Ready);
        let registered_for = match mem::replace(&mut self.was_ready, is_ready) {
            true => REGISTERED_FOR,
            false => Duration::ZERO,
        };
        let previous = mem::replace(&mut self.previous, selection.services.clone());
        self.leaving.extend(previous.into_iter().map(|service| Departure {
            service,
            registered_until: now + registered_for,
            served_until: now + SERVED_FOR,
        }));
        self.leaving.retain(|departure| {
            let is_selected = |selected: &LocalService| selected.is_same_port(&departure.service);
            now < departure.served_until && !selection.services.iter().any(is_selected)
        });
        let mut due = Vec::new();
        for departure in &self.leaving {
            // A port that was renumbered cannot be registered beside its successor, which has its name.
            let mut selected = selection.services.iter();
            let is_replaced = selected.any(|selected| selected.conflicts_with(&departure.service));
            if is_ready && now < departure.registered_until && !is_replaced {
                selection.services.push(departure.service.clone());
                due.push(departure.registered_until);
            } else {
                selection.pod.unregistered.push(departure.service.clone());
                due.push(departure.served_until);
            }
        }
        due.into_iter().min()
    }
}
