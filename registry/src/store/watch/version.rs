//! The catalog at one revision, as the hub publishes it. Deterministic, no I/O.

use std::sync::Arc;

use mesh::model::{Cursor, Revision};

use super::ChangeHistory;
use crate::store::catalog::CatalogState;

/// The catalog at one revision, with its recent change history.
#[derive(Clone, Debug)]
pub struct CatalogVersion {
    pub state: Arc<CatalogState>,
    pub revision: Revision,
    pub history: ChangeHistory,
}

impl CatalogVersion {
    /// The cursor of a subscriber that has seen this version.
    #[must_use]
    pub fn cursor(&self) -> Cursor {
        Cursor {
            incarnation: self.state.incarnation(),
            revision: self.revision,
        }
    }
}
