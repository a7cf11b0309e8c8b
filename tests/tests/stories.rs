//! End-to-end tests of the whole federation, one behavior per file. They share one binary, because linking each
//! separately is slow.
//!
//! Those marked "real time" measure traffic for a fixed time, or race a lease. They run with `--ignored`, as in CI.
#![allow(clippy::unwrap_used, clippy::panic, reason = "a test stops where it fails")]

mod stories {
    mod access;
    mod authorisation;
    mod autonomy;
    mod calls;
    mod capture;
    mod cni;
    mod config_faults;
    mod dashboard;
    mod data_path;
    mod diagnostics;
    mod diversion;
    mod dns;
    mod doctor;
    mod drill;
    mod drill_runner;
    mod drill_verdicts;
    mod durability;
    mod export;
    mod failover;
    mod federation;
    mod first_hour;
    mod grants;
    mod growth;
    mod history;
    mod hostile;
    mod identity;
    mod ingress;
    mod leader;
    mod lease;
    mod linear;
    mod metrics;
    mod noise;
    mod objects;
    mod paths;
    mod prometheus;
    mod questions;
    mod quorum;
    mod quota;
    mod reload;
    mod replacement;
    mod restart;
    mod revocation;
    mod rolling;
    mod rollout;
    mod rules;
    mod selectors;
    mod shared;
    mod silence;
    mod simulation;
    mod slow_requests;
    mod snapshot;
    mod status_watch;
    mod stored_data;
    mod taps;
    mod watch;
    mod what_if;
    mod workload_entries;
}
