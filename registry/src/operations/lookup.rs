//! Checks that names given by an operator exist, and suggests the closest match for those that do not.
//! Deterministic, no I/O.

use mesh::model::{RegionId, ServiceName};

use crate::{
    error::RegistryApiError,
    node::context::ApiResult,
    store::catalog::{CatalogState, CommandRejection},
};

pub(crate) fn require_peer(state: &CatalogState, region: &RegionId) -> ApiResult<()> {
    if state.peer(region).is_some() {
        return Ok(());
    }
    let peers = state.peers().map(|peer| peer.record.region.to_string());
    Err(not_found_error("peer", region, peers, "isthmus peer list shows them"))
}

/// Requires a service that this region defines or still exports.
pub(crate) fn require_local_service(state: &CatalogState, name: &ServiceName) -> ApiResult<()> {
    let is_own = |name: &ServiceName| state.own_definition(name).is_some() || state.export(name).is_some();
    if is_own(name) {
        return Ok(());
    }
    if let Some(owner) = state.service(name).and_then(|service| service.origins.first().cloned()) {
        let what = format!("service {name}");
        return Err(CommandRejection::NotOwner { what, owner }.into());
    }
    let names = state.services().map(|service| service.name);
    let names = names.filter(is_own).map(|name| name.to_string());
    Err(not_found_error("service", name, names, "isthmus services lists them"))
}

/// Requires a service that some region defines.
pub(crate) fn require_service(state: &CatalogState, name: &ServiceName) -> ApiResult<()> {
    if state.is_defined(name) {
        return Ok(());
    }
    let names = state.services().map(|service| service.name.to_string());
    Err(not_found_error("service", name, names, "isthmus services lists them"))
}

/// Builds a not-found error, suggesting the closest of the `known` names if there is one.
pub(crate) fn not_found_error(
    what: &'static str,
    id: impl ToString,
    known: impl Iterator<Item = String>,
    hint: &'static str,
) -> RegistryApiError {
    let id = id.to_string();
    match find_closest_name(&id, known) {
        Some(nearest) => RegistryApiError::Mistyped { what, id, nearest },
        None => RegistryApiError::NotFound { what, id, hint },
    }
}

/// The closest name within an edit distance of a third of the length of `text`.
fn find_closest_name(text: &str, known: impl Iterator<Item = String>) -> Option<String> {
    let distance_max = text.len() / 3;
    // The distance costs the product of both lengths, and `text` can be megabytes long.
    let known = known.filter(|name| name.len().abs_diff(text.len()) <= distance_max);
    let near = known.map(|name| (strsim::damerau_levenshtein(text, &name), name));
    let near = near.filter(|(distance, _)| *distance <= distance_max);
    near.min().map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suggests_only_similar_names() {
        let known = ["pay.shop", "cart.shop", "us-east", "eu"];
        let nearest = |text| find_closest_name(text, known.into_iter().map(str::to_owned));
        assert_eq!(nearest("pya.shop").as_deref(), Some("pay.shop"));
        assert_eq!(nearest("cart.shops").as_deref(), Some("cart.shop"));
        assert_eq!(nearest("us-west").as_deref(), Some("us-east"));
        assert_eq!(nearest("ap"), None, "a different short name is not a typo");
        assert_eq!(nearest("orders.db"), None);
    }
}
