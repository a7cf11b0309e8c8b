//! What the connections of all ports share.

use std::sync::Arc;

use super::{limits::ConnectionLimits, metrics::ListenerMetrics};
use crate::edge::{state::EdgeState, tls::TlsTerminator};

pub(super) struct ListenerContext {
    pub(super) state: Arc<EdgeState>,
    pub(super) limits: ConnectionLimits,
    pub(super) tls: TlsTerminator,
    pub(super) metrics: ListenerMetrics,
}

impl ListenerContext {
    pub(super) fn new(state: Arc<EdgeState>) -> Self {
        Self {
            limits: ConnectionLimits::new(state.config.connections_max, state.config.connections_per_source),
            tls: TlsTerminator::new(),
            metrics: ListenerMetrics::new(&state.runtime.metrics),
            state,
        }
    }
}
