//! The I/O that the daemons share: identity and TLS, sockets, the registry client, DNS, runtime support and telemetry.
//! Re-exports the types and logic of `mesh-core`. Depends on `proto`, but on no daemon.
//!
//! Layers, lowest first: `input`, `runtime` < `ops` < `identity` < `net` < `telemetry`, `renew`, `subscribe` < `admin`, `dns`.

pub mod admin;
mod compat;
pub mod consul;
pub mod dns;
pub mod identity;
pub mod input;
pub mod net;
pub mod ops;
pub mod renew;
pub mod runtime;
pub mod subscribe;
#[doc(hidden)]
pub mod telemetry;

#[doc(hidden)]
pub use mesh_core::{codes, phrases};
pub use mesh_core::{edge, health, limits, quota, route, traffic, yaml};

pub mod model {
    //! Identifiers, the records of the catalog, and the view that a daemon routes by.

    pub use mesh_core::{model::*, view::*};

    #[doc(hidden)]
    pub use crate::compat::model::*;
}

pub mod rules {
    //! Parsers for the objects of Istio, the Gateway API and Isthmus.

    pub use mesh_core::rules::*;

    #[doc(hidden)]
    pub use crate::compat::rules::*;

    pub mod access {
        //! Access policies: their parsers, and their evaluation for one workload.

        pub use mesh_core::{
            access::*,
            rules::{access::*, unreadable},
        };

        #[doc(hidden)]
        pub use crate::compat::rules_access::*;
    }
}
