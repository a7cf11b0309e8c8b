//! What the application is given.

use std::{collections::BTreeMap, sync::Arc};

use mesh::{
    identity::{LocalIdentity, PeerSide, Svid, TrustBundle, TrustDomain, is_application_certificate},
    runtime::clock,
};

/// A verified application SVID, and the bundles of all trusted domains.
#[derive(Clone, Debug)]
pub(super) struct ApplicationCredentials {
    pub(super) svid: Svid,
    pub(super) own_bundle: Arc<TrustBundle>,
    /// Includes `own_bundle`.
    pub(super) bundles: BTreeMap<TrustDomain, Arc<TrustBundle>>,
}

impl ApplicationCredentials {
    /// Checks that `svid` is marked, belongs to the workload of `proxy`, and is valid now.
    pub(super) fn verify(svid: Svid, proxy: &LocalIdentity) -> Result<Self, String> {
        if !svid.chain().first().is_some_and(is_application_certificate) {
            return Err("certificate is not marked for an application".to_owned());
        }
        if *svid.id() != proxy.id() || svid.name() != proxy.svid().name() {
            return Err("certificate is for another workload".to_owned());
        }
        let verified = proxy.reverify_peer(svid.chain(), PeerSide::Client, clock::wall().max(svid.not_before()));
        verified.map_err(|error| error.to_string())?;
        let mut bundles = proxy.all_bundles();
        // Some clients reject the whole response for one empty bundle.
        bundles.retain(|_, bundle| bundle.anchors().len() > 0);
        let own_bundle = Arc::clone(bundles.get(&proxy.trust_domain()).ok_or("trust bundle is empty")?);
        Ok(Self {
            svid,
            own_bundle,
            bundles,
        })
    }
}

impl PartialEq for ApplicationCredentials {
    fn eq(&self, other: &Self) -> bool {
        self.svid.chain() == other.svid.chain() && self.bundles == other.bundles
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::ProxyTestMesh;

    #[tokio::test]
    async fn unmarked_certificate_is_never_handed_out() {
        let proxy = ProxyTestMesh::new().identity("eu", "pay");
        let error = ApplicationCredentials::verify(proxy.svid(), &proxy).unwrap_err();
        assert!(error.contains("not marked"), "{error}");
    }
}
