//! A stand-in for the registry's pod lookup.

use std::{net::IpAddr, sync::Arc};

use mesh::identity::SpiffeId;
use parking_lot::Mutex;

use super::{
    cache::MeshedPod,
    source::{PodSource, PodsByAddress},
};

#[derive(Default)]
pub(crate) struct FakePodState {
    pub(crate) pods: PodsByAddress,
    pub(crate) is_down: bool,
    /// The addresses of each call.
    pub(crate) calls: Vec<Vec<IpAddr>>,
}

/// A pod source that the test controls. Clones share state.
#[derive(Clone, Default)]
pub(crate) struct FakePodSource {
    pub(crate) state: Arc<Mutex<FakePodState>>,
}

impl FakePodSource {
    pub(crate) fn put(&self, address: IpAddr, identity: SpiffeId) {
        let name = "pod-0".to_owned();
        let pod = Arc::new(MeshedPod { name, identity });
        self.state.lock().pods.insert(address, pod);
    }
}

impl PodSource for FakePodSource {
    async fn resolve(&mut self, addresses: &[IpAddr]) -> Result<PodsByAddress, String> {
        let mut state = self.state.lock();
        state.calls.push(addresses.to_vec());
        match state.is_down {
            true => Err("the registry is down".to_owned()),
            false => Ok(state.pods.clone()),
        }
    }
}
