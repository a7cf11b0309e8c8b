//! Stored configuration objects with their history, so that changes can be inspected and rolled back.
//! Deterministic, no I/O.

use std::sync::Arc;

use mesh::model::{ConfigObject, ObjectId, ServiceName, Timestamp};
use serde::{Deserialize, Serialize};

use crate::store::codec::encoded_len;

/// Maximum objects per region, since every node holds them all. The same limit applies separately to removed objects.
pub const OBJECTS_MAX: usize = 50_000;
/// The same limit below feature level 9.
pub(super) const UPGRADE_OBJECTS_MAX: usize = 10_000;
/// The kind under which apply sets are stored. Subscribers, peers and object lists never get it.
pub(crate) const APPLY_SET_KIND: &str = "ApplySet";
/// Generations kept per object; the oldest is dropped first.
const GENERATIONS_MAX: usize = 10;

/// The stored generations of an object, kept even after it is removed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectHistory {
    /// When the object was created or last re-created.
    pub created_at: Timestamp,
    /// The services that determine which peers see the object. If empty, it is not exported, unless it is a DrillEffect.
    pub about: Vec<ServiceName>,
    /// The object's generations, oldest first; never empty.
    pub generations: Vec<ObjectGeneration>,
}

/// One version of an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectGeneration {
    /// The generation number, starting at 1.
    pub number: u64,
    /// When the generation was committed.
    pub at: Timestamp,
    /// The operator who made the change; empty for imports.
    pub by: String,
    /// `None` marks a removal.
    pub body: Option<Arc<str>>,
}

/// A request to create, update or remove an object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ObjectChange {
    pub id: ObjectId,
    /// `None` removes the object.
    pub body: Option<Arc<str>>,
    /// The services that determine which peers see the object. The proposer computes the list, so that all nodes agree.
    pub about: Vec<ServiceName>,
    /// The operator making the change.
    pub by: String,
    /// Compare-and-swap: apply only if this is the newest generation, or 0 for an unknown object.
    pub expected: Option<u64>,
}

impl ObjectChange {
    pub(super) fn to_generation(&self, number: u64, at: Timestamp) -> ObjectGeneration {
        let (by, body) = (self.by.clone(), self.body.clone());
        ObjectGeneration { number, at, by, body }
    }
}

impl ObjectHistory {
    pub(super) fn new(about: Vec<ServiceName>, first: ObjectGeneration) -> Self {
        Self {
            created_at: first.at,
            about,
            generations: vec![first],
        }
    }

    /// The size of the current body; 0 if the object was removed.
    pub(super) fn body_bytes(&self) -> usize {
        self.newest().body.as_ref().map_or(0, |body| body.len())
    }

    #[must_use]
    pub fn newest(&self) -> &ObjectGeneration {
        self.generations.last().expect("never empty")
    }

    /// The current object; `None` if it was removed.
    #[must_use]
    pub fn object(&self, id: &ObjectId) -> Option<ConfigObject> {
        let newest = self.newest();
        Some(ConfigObject {
            id: id.clone(),
            body: Arc::clone(newest.body.as_ref()?),
            created_at: self.created_at,
            generation: newest.number,
        })
    }

    /// Returns the history with `change` appended, dropping old generations to fit the limits.
    pub(super) fn with_generation(&self, change: &ObjectChange, at: Timestamp, bytes_max: usize) -> Self {
        let mut next = self.clone();
        if self.newest().body.is_none() {
            next.created_at = at;
        }
        next.about.clone_from(&change.about);
        let generation = change.to_generation(self.newest().number + 1, at);
        next.generations.push(generation);
        let is_large = |hold: &Self| encoded_len(hold).is_ok_and(|len| len > bytes_max);
        while next.generations.len() > GENERATIONS_MAX || next.generations.len() > 1 && is_large(&next) {
            next.generations.remove(0);
        }
        next
    }
}
