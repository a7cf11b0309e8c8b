//! The SNI name of a connection to a pod's address, `port-<port>.pod.isthmus`. It is not a [`MeshSni`](super::MeshSni),
//! so gateways and proxies of earlier releases reject it. Deterministic, no I/O.

use std::num::NonZeroU16;

use rustls_pki_types::ServerName;

const PREFIX: &str = "port-";
const SUFFIX: &str = ".pod.isthmus";

/// An SNI name that asks for an application port of whichever pod receives it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PodSni {
    pub port: u16,
}

impl PodSni {
    /// Parses a lower-case name. Returns `None` for any other kind of name, and for port 0.
    #[must_use]
    pub fn parse(name: &str) -> Option<Self> {
        let digits = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?;
        let port: NonZeroU16 = digits.parse().ok().filter(|_| !digits.starts_with(['0', '+']))?;
        Some(Self { port: port.get() })
    }

    /// Converts to a rustls `ServerName`.
    #[must_use]
    pub fn server_name(self) -> ServerName<'static> {
        let name = format!("{PREFIX}{}{SUFFIX}", self.port);
        ServerName::try_from(name).expect("the prefix, digits and the suffix form a DNS name")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spiffe::MeshSni;

    #[test]
    fn pod_name_round_trips_and_names_no_service() {
        for port in [1, 6379, 65535] {
            let name = PodSni { port }.server_name();
            assert_eq!(PodSni::parse(&name.to_str()), Some(PodSni { port }));
            assert!(name.to_str().parse::<MeshSni>().is_err(), "gateways must reject it");
        }
        for port in ["", "0", "080", "+80", "65536", "80.x"] {
            assert_eq!(PodSni::parse(&format!("port-{port}.pod.isthmus")), None, "{port}");
        }
    }
}
