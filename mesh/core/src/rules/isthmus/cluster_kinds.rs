//! Validates Drill and Peer, the Isthmus kinds that only the Kubernetes controller acts on. They are never stored in
//! the registry. Deterministic, no I/O.

use super::drill::read_drill_spec;
use crate::{
    model::{ObjectId, RegionId},
    rules::{ObjectMetadata, SpecField},
};

/// Whether the kind is Drill or Peer.
pub(in crate::rules) fn is_controller_kind(group: &str, kind: &str) -> bool {
    group == "isthmus.dev" && matches!(kind, "Drill" | "Peer")
}

/// Validates a Drill or Peer object.
pub(in crate::rules) fn check_controller_object(object: &SpecField<'_>, metadata: &ObjectMetadata) {
    let spec = object.get("spec");
    let command = if metadata.kind == "Drill" {
        read_drill_spec(&spec);
        "isthmus drill"
    } else {
        let _: Option<RegionId> = object.get("metadata").get("name").parse();
        let secret = spec.get("tokenSecret");
        if let Some(name) = secret.text() {
            secret.ok_or_reject(ObjectId::check_name(name));
        }
        "isthmus peer join"
    };
    object.get("kind").warn_keep_checking(format!(
        "{} is left out: the controller in Kubernetes acts on it; apply it with kubectl, or run `{command}`",
        metadata.kind
    ));
}
