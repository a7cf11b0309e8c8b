//! Commands that install, configure and maintain the daemons.

pub(crate) mod about;
mod backup_volume;
mod backups;
pub(crate) mod capture;
mod cluster_restore;
pub(crate) mod init;
pub(crate) mod inject;
pub(crate) mod install;
pub(crate) mod join;
pub(crate) mod ports;
pub(crate) mod public_dns;
pub(crate) mod registry;
pub(crate) mod reload;
mod snapshot_file;
