//! Discovers optional kinds, whose CustomResourceDefinitions may be installed or removed at any time.

use std::{sync::Arc, time::Duration};

use kube::{
    Client,
    core::{ApiResource, DynamicObject},
    discovery::{ApiGroup, Discovery},
};
use tracing::warn;

/// How often API discovery runs.
const INTERVAL: Duration = Duration::from_secs(30);

/// Kind names by API group.
pub(super) type KindsByGroup = [(&'static str, &'static [&'static str])];

#[derive(Clone, Debug, PartialEq)]
pub(super) struct InstalledKind {
    pub(super) kind: &'static str,
    pub(super) resource: ApiResource,
}

/// An object of the cluster and its kind.
pub(super) type ClusterObject<'a> = (&'a InstalledKind, Arc<DynamicObject>);

/// Runs `follow` with the installed kinds, restarting it when they change. Never returns.
pub(super) async fn run_with_installed_kinds<F: Future<Output = ()>>(
    client: &Client,
    kinds: &KindsByGroup,
    follow: impl Fn(Vec<InstalledKind>) -> F,
) {
    let mut sources = Vec::new();
    loop {
        sources = tokio::select! {
            found = wait_for_kind_change(client, kinds, &sources) => found,
            () = follow(sources.clone()) => continue,
        };
    }
}

/// Waits until the installed kinds differ from `before` and returns them.
pub(super) async fn wait_for_kind_change(
    client: &Client,
    kinds: &KindsByGroup,
    before: &[InstalledKind],
) -> Vec<InstalledKind> {
    loop {
        match discover_installed_kinds(client, kinds).await {
            Ok(found) if found != before => return found,
            Ok(_) => {}
            Err(error) => warn!(%error, "cannot discover the API server's resource kinds; retrying"),
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

async fn discover_installed_kinds(client: &Client, kinds: &KindsByGroup) -> Result<Vec<InstalledKind>, kube::Error> {
    let groups: Vec<_> = kinds.iter().map(|(group, _)| *group).collect();
    let found = Discovery::new(client.clone()).filter(&groups).run().await?;
    let mut installed = Vec::new();
    for (group, kinds) in kinds {
        let resources = found.get(group).map_or(Vec::new(), ApiGroup::resources_by_stability);
        for &kind in *kinds {
            let mut resources = resources.iter().map(|(resource, _)| resource);
            let resource = resources.find(|resource| resource.kind == kind).cloned();
            installed.extend(resource.map(|resource| InstalledKind { kind, resource }));
        }
    }
    Ok(installed)
}
