//! Parses the `gateways` of a VirtualService and of its matches. Deterministic, no I/O.

use crate::{
    model::Namespace,
    rules::{
        SpecField,
        gateway::{GatewayBinding, GatewayParent, GatewayParentKind, NamespacedName},
        matching::host::parse_host_pattern,
    },
};

/// The name that stands for all sidecars.
const MESH: &str = "mesh";

pub(super) fn includes_mesh(gateways: &SpecField<'_>) -> bool {
    let names = gateways.read_items(SpecField::text);
    names.is_empty() || names.contains(&MESH)
}

/// Parses `name`, `namespace/name`, or the older `name.namespace.svc.cluster.local`. Returns `None` for `mesh`.
pub(super) fn read_gateway_name(field: &SpecField<'_>, own: &Namespace) -> Option<NamespacedName> {
    let text = field.text().filter(|text| *text != MESH)?;
    let mut labels = text.split('.');
    let (namespace, name) = match text.split_once('/') {
        Some(parts) => parts,
        None => {
            let name = labels.next()?;
            (labels.next().unwrap_or("."), name)
        }
    };
    let namespace = if namespace == "." {
        Ok(own.clone())
    } else {
        Namespace::parse(namespace)
    };
    let namespace = namespace.map_err(|_| field.warn("names no Gateway; write name or namespace/name"));
    Some(NamespacedName::new(namespace.ok()?, name))
}

pub(super) fn read_binding(
    gateways: &SpecField<'_>,
    hosts: &SpecField<'_>,
    own: &Namespace,
) -> Option<Box<GatewayBinding>> {
    let read = |(index, field): (usize, &SpecField<'_>)| {
        Some(GatewayParent {
            index,
            kind: GatewayParentKind::IstioGateway,
            target: read_gateway_name(field, own)?,
            section: None,
            port: None,
        })
    };
    let parents: Box<[_]> = gateways.items().iter().enumerate().filter_map(read).collect();
    let hostnames: Box<[_]> = hosts.read_items(|host| parse_host_pattern(host.text()?).ok()).into();
    (!parents.is_empty() && !hostnames.is_empty()).then(|| Box::new(GatewayBinding { parents, hostnames }))
}
