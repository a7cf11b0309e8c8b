//! Commands that show what a region and its traffic do.

pub(crate) mod events;
pub(crate) mod health;
pub(crate) mod slo;
pub(crate) mod status;
pub(crate) mod tap;
pub(crate) mod top;
pub(crate) mod why;
