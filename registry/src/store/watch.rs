//! Streams catalog changes to subscribers. The hub receives each applied entry, and each subscriber gets what its scope
//! allows: a delta if the history reaches back far enough, otherwise a snapshot.

mod chunk;
mod digests;
pub(crate) mod gate;
mod history;
mod hub;
mod pacing;
mod scope;
mod shared_update;
mod sidecars;
mod status;
mod subscriber;
#[cfg(test)]
mod tests;
mod version;
mod wakers;

pub use chunk::{UpdateChunks, split_into_chunks};
pub use history::ChangeHistory;
pub use hub::WatchHub;
pub use scope::WatchScope;
pub use shared_update::{EncodedMessages, SharedUpdate};
pub(crate) use sidecars::SidecarSubscriber;
pub use status::{SubscriberRegistration, SubscriberStatus};
pub use subscriber::WatchSubscriber;
pub use version::CatalogVersion;

pub use crate::store::catalog::{CatalogPublisher, NoopPublisher, PublishedEntry};

#[doc(hidden)]
pub use crate::compat::watch::*;
