//! Commands that install, configure and maintain the daemons.

pub(crate) mod about;
pub(crate) mod capture;
pub(crate) mod init;
pub(crate) mod inject;
pub(crate) mod install;
pub(crate) mod registry;
pub(crate) mod reload;
