//! `isthmus apply`, `diff`, `get`, `delete`, `lint`, `history` and `rollback`. Files are read here. The registry
//! validates the objects, and `lint` runs the same code locally.

mod compare;
pub(super) mod describe;
pub(super) mod files;
mod get;
mod history;
mod lint;
mod migrate;
mod regions;
mod report;
mod results;
mod send;
mod walk;

use mesh::{
    codes::ApplyResult,
    input::one_line,
    model::{CatalogResource, CatalogUpdate, ConfigObject, Cursor, ObjectId, Timestamp, View},
    rules::{ObjectKind, Spec, expiry, parse_stored_object},
    runtime::clock,
};
use proto::admin::v1::{ApplyChangeRequest, ApplyReply, ApplyRequest, ApplySetChange, ObjectName, ObjectRow};

use self::{
    files::ObjectFromFile,
    report::{ApplyReport, LocatedFinding, ObjectApplyResult},
    results::{ResultFormat, print_results},
};
use super::CommandContext;
use crate::{
    args::{ApplyArgs, ApplyTargetArgs, DeleteArgs, DiffArgs, GlobalOptions, ObjectArgs},
    connect::rpc,
    failure::{CliError, CliResult, OrFail},
    render::{join_items, non_empty_or, print_stderr},
};

pub(crate) use self::{
    get::{fetch_local_objects, fetch_objects, get_objects, select_objects, tabulate_config_objects},
    history::{fetch_generations, print_history, render_history, rollback_object},
    lint::lint_files,
    migrate::migrate_objects,
};

/// Namespace of objects that specify none, as in Kubernetes.
const NAMESPACE_DEFAULT: &str = "default";

pub(super) async fn apply_objects(context: &CommandContext, args: ApplyArgs) -> CliResult {
    let mut sources = files::read_source_objects(&args.from.files, args.from.namespace.as_deref())?;
    let mut runs = connect_targets(context, &args.target, &sources).await?;
    if args.lifetime.is_some() {
        for run in &mut runs {
            run.require_expiry().await;
        }
    }
    let expires_at = args.lifetime.map(|lifetime| clock::wall().plus(lifetime));
    if let Some(time) = expires_at {
        send::add_expiry(&mut sources, time);
    }
    let mut request = build_change_request(&args.target, &sources, args.dry_run);
    request.check = args.check;
    regions::send_change(&mut runs, request).await?;
    print_results(context, runs, &sources, ResultFormat::Outcomes)?;
    if let Some(time) = expires_at {
        print_stderr(&format!("the change is undone at {}", expiry::format_time(time)));
    }
    Ok(())
}

async fn connect_targets(
    context: &CommandContext,
    target: &ApplyTargetArgs,
    sources: &[ObjectFromFile],
) -> CliResult<Vec<regions::RegionRun>> {
    let others = target.others.list_options(&context.global);
    // Every dry run would accept a new tenant, and the second commit would refuse it.
    if !others.is_empty() && sources.iter().any(|it| !it.is_skipped() && it.name.kind == "Tenant") {
        let text = "a Tenant belongs to one region, which shares it with its peers; apply it there separately";
        return Err(CliError::usage(text));
    }
    Ok(regions::connect_regions(context, others).await)
}

fn build_change_request(target: &ApplyTargetArgs, sources: &[ObjectFromFile], dry_run: bool) -> ApplyChangeRequest {
    let set = |name| ApplySetChange {
        name,
        prune: target.prune,
        ..ApplySetChange::default()
    };
    ApplyChangeRequest {
        change: Some(send::build_apply_request(sources, dry_run)),
        set: target.applyset.clone().map(set),
        check: false,
    }
}

/// Sends and prints a change that does not come from files.
async fn run_change(
    context: &CommandContext,
    others: Vec<(String, GlobalOptions)>,
    change: ApplyRequest,
    set: Option<ApplySetChange>,
) -> CliResult {
    let mut runs = regions::connect_regions(context, others).await;
    let (change, check) = (Some(change), false);
    regions::send_change(&mut runs, ApplyChangeRequest { change, set, check }).await?;
    let replies: Vec<_> = runs.iter().filter_map(|run| run.reply.as_ref().ok()).collect();
    if replies.windows(2).any(|pair| pair[0].digest != pair[1].digest) {
        print_stderr("warning: the regions return to different revisions; apply the files that they should all have");
    }
    print_results(context, runs, &[], ResultFormat::Outcomes)
}

/// Prints each object's outcome. `sources` are empty for objects named on the command line.
fn print_outcomes(context: &CommandContext, reply: ApplyReply, sources: &[ObjectFromFile], dry_run: bool) -> CliResult {
    let report = build_report(reply, sources, dry_run);
    context.print_output(&report, ApplyReport::render_text)?;
    report.ensure_accepted()
}

fn build_report(reply: ApplyReply, sources: &[ObjectFromFile], dry_run: bool) -> ApplyReport {
    let reply = send::insert_skipped_outcomes(reply, sources);
    let lines = reply.outcomes.iter().enumerate();
    let lines = lines.map(|(at, outcome)| ObjectApplyResult::new(outcome, sources.get(at)));
    ApplyReport {
        dry_run,
        objects: lines.collect(),
        effects: reply.effects,
        cut_off: reply.cut_off,
        counted_ms: reply.counted_ms,
        unanswered: reply.unanswered,
        generation: None,
    }
}

pub(super) async fn diff_objects(context: &CommandContext, args: DiffArgs) -> CliResult {
    let sources = files::read_source_objects(&args.from.files, args.from.namespace.as_deref())?;
    let mut runs = connect_targets(context, &args.target, &sources).await?;
    regions::send_change(&mut runs, build_change_request(&args.target, &sources, true)).await?;
    let differs = runs
        .iter()
        .filter_map(|run| run.reply.as_ref().ok()?.result.as_ref())
        .flat_map(|reply| &reply.outcomes)
        .any(|it| {
            matches!(
                ApplyResult::from_code(&it.change),
                ApplyResult::Created | ApplyResult::Changed | ApplyResult::Removed
            )
        });
    print_results(context, runs, &sources, ResultFormat::Diff)?;
    if differs && args.exit_code {
        return Err(CliError::failed("the stored objects differ from the files"));
    }
    Ok(())
}

pub(super) async fn delete_objects(context: &CommandContext, args: DeleteArgs) -> CliResult {
    if let Some(name) = args.applyset {
        let set = ApplySetChange {
            name,
            prune: true,
            allow_empty: true,
            ..ApplySetChange::default()
        };
        return run_change(
            context,
            Vec::new(),
            send::build_apply_request(&[], args.dry_run),
            Some(set),
        )
        .await;
    }
    let (request, sources) = match (args.kind, args.name) {
        (Some(kind), Some(name)) => {
            let namespace = args.namespace;
            let request = ApplyRequest {
                objects: Vec::new(),
                removed: vec![object_name_from_args(&ObjectArgs { kind, name, namespace })?],
                dry_run: args.dry_run,
                exact_kinds: true,
            };
            (request, Vec::new())
        }
        _ => {
            let sources = files::read_object_names(&args.files, args.namespace.as_deref())?;
            match send::build_delete_request(&sources, args.dry_run) {
                Ok(request) => (request, sources),
                Err(reply) => return print_outcomes(context, *reply, &sources, args.dry_run),
            }
        }
    };
    let client = context.connect_client().await?;
    let is_gateway = sources.is_empty() && request.removed.iter().all(|name| name.kind == "Gateway");
    let of_istio = is_gateway.then(|| request.clone());
    let mut reply = rpc!(client.apply(request)).await?;
    // On the command line, `gateway` means Istio's kind if the Gateway API's has no object of this name.
    if let Some(mut request) = of_istio.filter(|_| reply.outcomes.iter().all(|it| it.change == ApplyResult::Absent)) {
        for name in &mut request.removed {
            mesh::rules::gateway::ISTIO_GATEWAY_KIND.clone_into(&mut name.kind);
        }
        let second = rpc!(client.apply(request)).await?;
        if second.outcomes.iter().all(|it| it.change != ApplyResult::Absent) {
            reply = second;
        }
    }
    let absent = reply
        .outcomes
        .iter()
        .find(|outcome| outcome.change == ApplyResult::Absent);
    if let Some(absent) = absent.filter(|_| sources.is_empty()) {
        let text = absent.findings.first().map(|finding| finding.text.as_str());
        return Err(CliError::not_found(text.unwrap_or("there is no such object")));
    }
    print_outcomes(context, reply, &sources, args.dry_run)
}

/// Resolves the kind, namespace and name given on the command line.
pub(crate) fn object_name_from_args(args: &ObjectArgs) -> CliResult<ObjectName> {
    let kind = parse_kind(&args.kind)?;
    let flag = args.namespace.as_deref();
    let (namespace, name) = match args.name.split_once('/') {
        Some((namespace, _)) if flag.is_some_and(|other| other != namespace) => {
            let text = "the name and --namespace specify different namespaces; omit one";
            return Err(CliError::usage(text));
        }
        Some(parts) => parts,
        None if kind.name == "Namespace" => (args.name.as_str(), args.name.as_str()),
        None => (flag.unwrap_or(NAMESPACE_DEFAULT), args.name.as_str()),
    };
    Ok(ObjectName {
        kind: kind.name.to_owned(),
        namespace: if kind.has_namespace { namespace } else { "" }.to_owned(),
        name: name.to_owned(),
    })
}

fn parse_kind(word: &str) -> CliResult<&'static ObjectKind> {
    ObjectKind::find(word).ok_or_else(|| {
        let known = join_items(mesh::rules::KINDS.iter().map(|kind| kind.name), ", ");
        CliError::usage(format!("{word} is not an object kind; known: {known}"))
    })
}

/// Formats an object's kind and name: `VirtualService shop/pay`, `Tenant acme`.
pub(super) fn format_object_name(name: Option<&ObjectName>) -> String {
    let full = match name {
        None => String::new(),
        Some(ObjectName { kind, namespace, name }) if namespace.is_empty() => format!("{kind} {name}"),
        Some(ObjectName { kind, namespace, name }) => format!("{kind} {namespace}/{name}"),
    };
    one_line(non_empty_or(full.trim_matches(' '), "object"))
}

/// Builds a catalog view of `region` that holds only these configuration objects.
pub(super) fn build_catalog_view(region: &str, objects: impl Iterator<Item = ConfigObject>) -> CliResult<View> {
    let view = View::default().with_update(CatalogUpdate {
        region: region.parse().or_fail()?,
        held: Cursor::default(),
        full: true,
        upserts: objects.map(CatalogResource::Object).collect(),
        removed: Vec::new(),
        committed_at: None,
    });
    Ok(view.at_time(clock::wall()))
}

/// Parses the spec of a configuration object from the registry's list response.
pub(crate) fn parse_listed_object_spec(row: &ObjectRow) -> Option<Spec> {
    Some(parse_stored_object(&serde_json::from_str(&row.body).ok()?)?.1)
}

/// Converts a row of the registry's list response to a configuration object. Returns `None` for catalog records such as
/// tenants, which have no generations.
pub(super) fn config_object_from_row(row: &ObjectRow) -> Option<ConfigObject> {
    let name = row.name.as_ref().filter(|_| row.generation > 0)?;
    let (namespace, region) = (name.namespace.parse().ok()?, row.region.parse().ok()?);
    Some(ConfigObject {
        id: ObjectId::new(&name.kind, namespace, &name.name, region).ok()?,
        body: row.body.as_str().into(),
        created_at: Timestamp(row.created_at_ms),
        generation: row.generation,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::CliExitCode;

    #[test]
    fn namespace_comes_from_name_prefix_or_flag() {
        let named = |kind: &str, name: &str, namespace: Option<&str>| {
            let (kind, name) = (kind.to_owned(), name.to_owned());
            let namespace = namespace.map(str::to_owned);
            object_name_from_args(&ObjectArgs { kind, name, namespace }).map(|name| format_object_name(Some(&name)))
        };
        for (kind, name, namespace, expected) in [
            ("vs", "pay", None, "VirtualService default/pay"),
            ("vs", "pay", Some("shop"), "VirtualService shop/pay"),
            ("destinationrules", "shop/pay", None, "DestinationRule shop/pay"),
            ("tenant", "acme", Some("shop"), "Tenant acme"),
        ] {
            assert_eq!(named(kind, name, namespace).unwrap(), expected);
        }
        assert_eq!(
            named("vs", "shop/pay", Some("prod")).unwrap_err().exit,
            CliExitCode::Usage
        );
        assert!(
            named("pod", "pay", None)
                .unwrap_err()
                .to_string()
                .contains("known: VirtualService")
        );
    }
}
