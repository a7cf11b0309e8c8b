//! Who a caller is and what it may call: certificates, roles, and the pods that Kubernetes vouches for.

pub mod authority;
pub mod authz;
pub mod pod_directory;
