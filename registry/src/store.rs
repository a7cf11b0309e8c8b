//! The replicated store. A change is committed by [`raft`], applied by [`catalog`] and published by [`watch`].

pub mod catalog;
pub(crate) mod codec;
pub(crate) mod legacy;
pub mod raft;
pub(crate) mod tags;
pub(crate) mod transient;
pub mod watch;
