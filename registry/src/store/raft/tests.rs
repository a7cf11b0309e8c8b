//! In-process Raft cluster tests with real disks, TLS and loopback sockets.

mod disk_space;
mod golden;
mod group;
mod large;
mod lossy;
mod members;
mod power_loss;
mod rollback;
mod store;
mod torn;
mod world;
