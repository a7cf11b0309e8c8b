//! The kinds of objects and the words by which people ask for them. Pure.

/// A kind of object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Kind {
    /// `VirtualService` and the like.
    pub name: &'static str,
    /// What tools of Kubernetes take for it, too.
    pub short: &'static str,
    /// Whether its objects belong to a namespace; those of others are of the whole region.
    pub has_namespace: bool,
}

const fn kind(name: &'static str, short: &'static str) -> Kind {
    Kind {
        name,
        short,
        has_namespace: true,
    }
}

/// All kinds, in the order in which help names them.
pub const KINDS: &[Kind] = &[
    kind("VirtualService", "vs"),
    kind("DestinationRule", "dr"),
    kind("HTTPRoute", "httproute"),
    kind("GRPCRoute", "grpcroute"),
    kind("TLSRoute", "tlsroute"),
    kind("TCPRoute", "tcproute"),
    kind("ServiceEntry", "se"),
    kind("EgressPolicy", "egress"),
    kind("PeerAuthentication", "pa"),
    kind("AuthorizationPolicy", "ap"),
    kind("RequestAuthentication", "ra"),
    kind("ExternalAuthorization", "ea"),
    kind("RequestLimit", "rl"),
    kind("RequestPriority", "rp"),
    kind("Telemetry", "telemetry"),
    kind("EnvoyFilter", "ef"),
    kind("Gateway", "gw"),
    kind("Sidecar", "sidecar"),
    kind("ConfigMap", "cm"),
    kind("Rollout", "ro"),
    kind("RolloutState", "ros"),
    kind("RolloutOrder", "roo"),
    kind("ServiceLevelObjective", "slo"),
    kind("SLO", "openslo"),
    kind("ServiceSelector", "selector"),
    kind("ClusterExport", "clusterexport"),
    kind("ServiceExport", "export"),
    Kind {
        has_namespace: false,
        ..kind("Tenant", "tenant")
    },
    Kind {
        has_namespace: false,
        ..kind("ImportPolicy", "import")
    },
];

impl Kind {
    /// The kind that a word means: its name, plural or short form, in any case.
    #[must_use]
    pub fn find(word: &str) -> Option<&'static Self> {
        // `SLO` is one kind, and `slo` short for another.
        if let Some(kind) = KINDS.iter().find(|kind| kind.name == word) {
            return Some(kind);
        }
        let word = word.to_lowercase();
        KINDS.iter().find(|kind| {
            let name = kind.name.to_lowercase();
            word == name || word == kind.short || word == plural(&name)
        })
    }
}

fn plural(name: &str) -> String {
    match name.strip_suffix('y') {
        Some(stem) if !stem.ends_with('a') => format!("{stem}ies"),
        _ => format!("{name}s"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_found_by_each_of_its_words() {
        for (word, name) in [
            ("VirtualService", "VirtualService"),
            ("virtualservices", "VirtualService"),
            ("VS", "VirtualService"),
            ("dr", "DestinationRule"),
            ("httproutes", "HTTPRoute"),
            ("serviceentries", "ServiceEntry"),
            ("authorizationpolicies", "AuthorizationPolicy"),
            ("tenants", "Tenant"),
            ("gateways", "Gateway"),
        ] {
            assert_eq!(Kind::find(word).map(|kind| kind.name), Some(name), "{word}");
        }
        assert_eq!(Kind::find("pod"), None);
        for kind in KINDS {
            assert_eq!(Kind::find(kind.short), Some(kind), "{} is taken", kind.short);
        }
    }
}
