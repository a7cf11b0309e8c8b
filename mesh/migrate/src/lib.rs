//! Converts the manifests of other meshes to Isthmus objects. Each field is converted, converted with a note that says
//! what differs, or an error. What cannot be converted exactly is denied. `docs/guides/migrate.md` lists the
//! exceptions, each of which has a finding. Deterministic, no I/O.

mod annotations;
mod app_mesh;
mod cilium;
mod cloud_formation;
mod consul;
mod detect;
mod index;
mod ingress;
mod input;
mod istio;
mod kubernetes_ingress;
mod linkerd;
mod matching;
mod names;
mod network_policy;
mod options;
mod output;
mod pattern;
mod report;
mod selector;
mod smi;
mod source;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

pub use self::{
    detect::SourceMesh,
    names::{AccountRef, ServiceRef},
    options::{DefaultPolicy, MigrateOptions},
    report::{Migration, MigrationFinding, Severity, SourceReport},
    source::SourceDocument,
};
use self::{
    input::{Input, peek_items},
    output::Output,
    source::Source,
};

/// Converts all documents together, since they refer to each other.
#[must_use]
pub fn migrate(documents: Vec<SourceDocument>, options: &MigrateOptions) -> Migration {
    let sources = read_sources(documents, options);
    let (input, mut output) = (Input::new(&sources, options), Output::default());
    reject_unrecognized(&input, &mut output);
    app_mesh::convert(&input, &mut output);
    consul::convert(&input, &mut output);
    smi::convert(&input, &mut output);
    linkerd::convert(&input, &mut output);
    cilium::convert(&input, &mut output);
    reject_redefinitions(&input, &mut output);
    istio::report(&input, &mut output);
    kubernetes_ingress::convert(&input, &mut output);
    annotations::report(&input);
    Migration {
        objects: output.finish(&sources),
        sources: sources.iter().filter_map(Source::finish).collect(),
    }
}

/// Converts only network policies. Unlike that of [`migrate`], the output has objects that only Kubernetes accepts.
#[doc(hidden)]
#[must_use]
pub fn migrate_network_policies(documents: Vec<SourceDocument>, options: &MigrateOptions) -> Migration {
    let sources = read_sources(documents, options);
    let (input, mut output) = (Input::new(&sources, options), Output::default());
    reject_unrecognized(&input, &mut output);
    network_policy::convert(&input, &mut output);
    let read = sources
        .iter()
        .filter(|it| it.mesh().is_none() || network_policy::is_policy_kind(it.kind()));
    Migration {
        objects: output.finish(&sources),
        sources: read.filter_map(Source::finish).collect(),
    }
}

fn read_sources(documents: Vec<SourceDocument>, options: &MigrateOptions) -> Vec<Source> {
    let namespace = options.namespace.as_deref().unwrap_or("default");
    let values = cloud_formation::resolve_templates(documents.iter().map(|it| &it.document), &options.parameters);
    let documents = documents.into_iter().zip(values).enumerate();
    documents
        .map(|(index, (document, value))| Source::new(index, document, value, namespace))
        .collect()
}

/// A cluster has only one version of an object. Converting two would add up what they allow. Runs after the
/// converters, which tell whose a Gateway API route is.
fn reject_redefinitions(input: &Input<'_>, output: &mut Output) {
    let mut seen = BTreeMap::new();
    for source in input.sources {
        let is_rule = SourceMesh::from_key(source.group()).is_some() || source.group() == "gateway.networking.k8s.io";
        if source.mesh().is_none_or(|mesh| mesh == SourceMesh::Istio) || !is_rule {
            continue;
        }
        let key = (source.group(), source.kind(), source.namespace(), source.name());
        let spec = &source.root().peek()["spec"];
        if *seen.entry(key).or_insert(spec) != spec {
            let name = source.root().get("metadata").get("name");
            output.withhold(&name, "is defined twice with different specs; remove one");
        }
    }
}

/// Other tools' documents are skipped, but not one that may be a policy with a mistake in its envelope.
fn reject_unrecognized(input: &Input<'_>, output: &mut Output) {
    const RESTRICTING_KINDS: [&str; 5] = ["Server", "EgressNetwork", "TrafficTarget", "ServiceIntentions", "List"];
    for source in input.sources.iter().filter(|source| source.mesh().is_none()) {
        let value = source.root().peek();
        let lacks_type = !value["apiVersion"].is_string() || source.kind().is_empty();
        if peek_items(value).iter().any(|item| SourceMesh::detect(item).is_some()) {
            output.withhold(&source.root(), "the document is an array; split it with `jq '.[]'`");
        } else if (lacks_type && value["metadata"]["name"].is_string()) || RESTRICTING_KINDS.contains(&source.kind()) {
            output.withhold(
                &source.root(),
                "apiVersion or kind is not recognized; correct it, or remove the object",
            );
        }
    }
}
