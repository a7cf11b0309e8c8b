//! Turns the controller's `same_mesh` setting, which comes from the Helm value `federation.sameMesh`, into a registry
//! object. Deterministic, no I/O.

use std::sync::Arc;

use mesh::{model::RegionId, rules::access::SameMeshSpec};

use super::objects::{MANAGED_BY, RegistryObjectKey, RegistryObjects};

const OBJECT_NAME: &str = "installation";

/// The SameMesh objects that the controller keeps in the registry: none without peers.
pub(super) fn build_same_mesh_objects(peers: &[RegionId]) -> RegistryObjects {
    let key = RegistryObjectKey::new(SameMeshSpec::KIND, SameMeshSpec::NAMESPACE, OBJECT_NAME);
    let mut object = SameMeshSpec { peers: peers.to_vec() }.to_object(OBJECT_NAME);
    object["metadata"]["labels"][MANAGED_BY.0] = MANAGED_BY.1.into();
    (!peers.is_empty())
        .then(|| (key, Arc::new(object)))
        .into_iter()
        .collect()
}

#[cfg(test)]
mod tests {
    use mesh::rules::{Spec, parse_object};
    use proto::admin::v1 as pb;

    use super::{super::objects::RegistrySyncState, *};

    #[test]
    fn object_is_written_for_peers_and_removed_without() {
        let peers = vec![RegionId::parse("us").unwrap()];
        let mut state = RegistrySyncState::default();
        let body = state
            .next_request(&build_same_mesh_objects(&peers))
            .unwrap()
            .objects
            .remove(0);
        let (parsed, findings) = parse_object(&serde_json::from_str(&body).unwrap());
        assert_eq!(
            (parsed.unwrap().1, findings),
            (Spec::SameMesh(SameMeshSpec { peers }), Vec::new())
        );
        let name = pb::ObjectName {
            kind: SameMeshSpec::KIND.to_owned(),
            namespace: SameMeshSpec::NAMESPACE.to_owned(),
            name: OBJECT_NAME.to_owned(),
        };
        let row = pb::ObjectRow {
            name: Some(name.clone()),
            region: "eu".to_owned(),
            body,
            ..pb::ObjectRow::default()
        };
        state.reset_from_list(&RegionId::parse("eu").unwrap(), vec![row]);
        assert_eq!(
            state.next_request(&build_same_mesh_objects(&[])).unwrap().removed,
            [name]
        );
    }
}
