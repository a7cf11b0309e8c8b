//! The listening sockets that this process has inherited, and those that it can pass on. A socket is identified by its
//! type and address, so both processes may differ in version and configuration.

use std::{
    io,
    os::{
        fd::{AsFd, OwnedFd},
        unix::net::UnixListener,
    },
    path::Path,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use socket2::{SockAddr, Socket, Type};

use super::phase::HANDOVER;

// Both are leaf locks.
static INHERITED: Mutex<Vec<Socket>> = Mutex::new(Vec::new());
static LISTENERS: Mutex<Vec<Weak<dyn AsFd + Send + Sync>>> = Mutex::new(Vec::new());

/// Offers sockets to the listeners of this process, and closes those that were offered before and not taken.
pub fn set_inherited_sockets(sockets: Vec<OwnedFd>) {
    *INHERITED.lock() = sockets.into_iter().map(Socket::from).collect();
}

pub fn has_inherited_sockets() -> bool {
    !INHERITED.lock().is_empty()
}

/// Takes the inherited socket that is bound to `address`.
pub(crate) fn inherit_socket(kind: Type, address: &SockAddr) -> Option<Socket> {
    let is_same = |own: SockAddr| own.as_socket() == address.as_socket() && own.as_pathname() == address.as_pathname();
    let is_wanted = |it: &Socket| it.local_addr().is_ok_and(is_same) && it.r#type().is_ok_and(|own| own == kind);
    let mut sockets = INHERITED.lock();
    let index = sockets.iter().position(is_wanted)?;
    Some(sockets.swap_remove(index)).filter(|socket| socket.set_nonblocking(true).is_ok())
}

/// Takes the inherited listener at `path`, unless its file was removed.
pub fn inherit_unix_listener(path: &Path) -> Option<UnixListener> {
    let socket = inherit_socket(Type::STREAM, &SockAddr::unix(path).ok()?)?;
    path.exists().then(|| socket.into())
}

/// The sockets of all open [`SharedListener`]s.
pub fn list_listeners() -> Vec<Arc<dyn AsFd + Send + Sync>> {
    LISTENERS.lock().iter().filter_map(Weak::upgrade).collect()
}

/// A listening socket that is passed on in a hot restart. Only one process at a time receives from it.
pub struct SharedListener<S>(Option<Arc<S>>);

impl<S: AsFd + Send + Sync + 'static> SharedListener<S> {
    pub fn new(socket: S) -> Self {
        let socket = Arc::new(socket);
        if HANDOVER.is_enabled() {
            let mut listeners = LISTENERS.lock();
            listeners.retain(|listener| listener.strong_count() > 0);
            listeners.push(Arc::<S>::downgrade(&socket));
        }
        Self(Some(socket))
    }

    pub(crate) fn socket(&self) -> io::Result<&Arc<S>> {
        self.0.as_ref().ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Runs `receive` once it is this process's turn. After its turn, closes the socket and never returns. Cancel-safe
    /// if `receive` is.
    pub async fn receive<F: Future>(&mut self, receive: impl FnOnce(Arc<S>) -> F) -> F::Output {
        HANDOVER.wait_as_successor(&HANDOVER.serving).await;
        if let Some(socket) = self.0.clone()
            && let Some(received) = HANDOVER.replaced.run_until_triggered(receive(socket)).await
        {
            return received;
        }
        self.0 = None;
        std::future::pending().await
    }
}
