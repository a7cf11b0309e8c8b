//! Converts the manifests of other meshes to Isthmus objects. Each field is converted, converted with a note that says
//! what differs, or an error. The output never allows a request that the input denies.
//! Deterministic, no I/O.

mod annotations;
mod app_mesh;
mod cilium;
mod cloud_formation;
mod consul;
mod detect;
mod ingress;
mod input;
mod istio;
mod linkerd;
mod matching;
mod names;
mod options;
mod output;
mod pattern;
mod rate_limit;
mod report;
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
use self::{input::Input, output::Output, source::Source};

/// Converts all documents together, since they refer to each other.
#[must_use]
pub fn migrate(documents: Vec<SourceDocument>, options: &MigrateOptions) -> Migration {
    let namespace = options.namespace.as_deref().unwrap_or("default");
    let documents = documents.into_iter().enumerate();
    let sources: Vec<_> = documents
        .map(|(index, document)| Source::new(index, document, namespace))
        .collect();
    let (input, mut output) = (Input::new(&sources, options), Output::default());
    reject_redefinitions(&input, &mut output);
    app_mesh::convert(&input, &mut output);
    consul::convert(&input, &mut output);
    smi::convert(&input, &mut output);
    linkerd::convert(&input, &mut output);
    cilium::convert(&input, &mut output);
    istio::report(&input);
    annotations::report(&input);
    Migration {
        objects: output.finish(&sources),
        sources: sources.iter().filter_map(Source::finish).collect(),
    }
}

/// A cluster has only one version of an object. Converting two would add up what they allow.
fn reject_redefinitions(input: &Input<'_>, output: &mut Output) {
    let mut seen = BTreeMap::new();
    for source in input.sources {
        if source.mesh().is_none_or(|mesh| mesh == SourceMesh::Istio) || source.group().is_empty() {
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
