//! Regions and workloads on this machine: `isthmus up`, `isthmus run` and `isthmus ingress`.

pub(crate) mod ingress;
pub(crate) mod run;
pub(crate) mod up;
mod workload;
