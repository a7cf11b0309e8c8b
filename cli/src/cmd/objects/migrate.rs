//! `isthmus migrate`: reads another mesh's objects, and prints what `mesh_migrate` makes of them.

mod cluster;

use std::path::PathBuf;

use mesh::{
    input::one_line,
    yaml::{YamlError, YamlReader},
};
use mesh_migrate::{MigrateOptions, Migration, Severity, SourceDocument, SourceMesh};

use super::{ApplyReport, files, lint, walk};
use crate::{
    args::{MigrateArgs, OutputFormat},
    cmd::CommandContext,
    failure::{CliError, CliResult},
    render::{pluralize, print_stderr, print_stdout},
    yaml::to_yaml_documents,
};

/// The documents of one migration. A syntax error ends it, since the unreadable file could restrict access.
#[derive(Default)]
struct MigrationInput {
    reader: YamlReader,
    documents: Vec<SourceDocument>,
}

impl MigrationInput {
    fn add_text(&mut self, file: &str, text: &str) -> CliResult {
        let invalid = |error: YamlError| CliError::usage(files::format_yaml_error(&one_line(file), &error));
        for document in self.reader.parse_objects(text).map_err(invalid)? {
            document.check_unique_keys().map_err(invalid)?;
            self.documents.push(SourceDocument {
                file: file.to_owned(),
                document,
            });
        }
        Ok(())
    }

    fn add_files(&mut self, paths: &[PathBuf]) -> CliResult {
        for path in walk::find_files(paths, &["yaml", "yml", "json", "hcl"])? {
            let file = path.to_string_lossy();
            if path
                .extension()
                .is_some_and(|extension| extension.eq_ignore_ascii_case("hcl"))
            {
                let fix = "replace it with the JSON from `consul config read`";
                return Err(CliError::usage(one_line(&format!(
                    "{file}: HCL is not supported; {fix}"
                ))));
            }
            self.add_text(&file, &files::read_input_text(&path)?)?;
        }
        Ok(())
    }
}

pub(crate) async fn migrate_objects(context: &CommandContext, args: MigrateArgs) -> CliResult {
    let mut input = MigrationInput::default();
    match &context.global.context {
        _ if !args.files.is_empty() => input.add_files(&args.files)?,
        Some(name) => cluster::read_cluster(name, args.network_policies, &mut input).await?,
        None => {
            return Err(CliError::usage(
                "no input; pass -f FILE|DIR, or --context NAME for a cluster",
            ));
        }
    }
    let options = MigrateOptions {
        namespace: Some(args.namespace.to_string()),
        region: args.region.as_ref().map(ToString::to_string),
        is_whole_cluster: args.files.is_empty(),
        default_policy: args.default_policy,
        cluster_networks: args.cluster_networks,
        services: args.services.into_iter().collect(),
        accounts: args.accounts.into_iter().collect(),
        regions: args.peers.into_iter().collect(),
        regex_values: args.regex_values,
        parameters: args.parameters.into_iter().collect(),
    };
    let (migration, if_empty) = match args.network_policies {
        true => (
            mesh_migrate::migrate_network_policies(input.documents, &options),
            "the input has no network policy",
        ),
        false => (
            mesh_migrate::migrate(input.documents, &options),
            "the input has nothing for Linkerd, Consul, Cilium, App Mesh, SMI or Istio; for NetworkPolicies, pass \
             --network-policies",
        ),
    };
    if migration.sources.is_empty() {
        return Err(CliError::usage(if_empty));
    }
    let yaml = render_and_lint(&migration)?;
    if context.global.output == OutputFormat::Json {
        context.print_output(&migration, |_| String::new())?;
    } else {
        if !yaml.is_empty() {
            print_stdout(&yaml)?;
        }
        print_findings(&migration);
    }
    match migration.count(Severity::Error) {
        0 => Ok(()),
        errors => Err(CliError::refused(pluralize(errors as u64, "error"))),
    }
}

fn render_and_lint(migration: &Migration) -> CliResult<String> {
    let yaml = to_yaml_documents(&migration.objects)?;
    if yaml.is_empty() {
        return Ok(yaml);
    }
    let report = ApplyReport {
        objects: lint::lint_objects(&files::parse_source_objects("output", &yaml)?)?,
        ..ApplyReport::default()
    };
    match report.error_count() {
        0 => Ok(yaml),
        _ => Err(CliError::refused(format!(
            "the converted objects are invalid together:\n{}",
            report.render_text()
        ))),
    }
}

fn print_findings(migration: &Migration) {
    for finding in migration.findings() {
        print_stderr(&finding.to_string());
    }
    if migration
        .sources
        .iter()
        .any(|source| source.mesh == Some(SourceMesh::Istio))
    {
        print_stderr(
            "Istio's objects apply unchanged and are not printed. Default retries and proxy headers also differ; see \
             docs/reference/differences.md",
        );
    }
    let read = pluralize(migration.sources.len() as u64, "object");
    let notes = pluralize(migration.count(Severity::Note) as u64, "note");
    print_stderr(&format!("{read} read, {} written, {notes}", migration.objects.len()));
}
