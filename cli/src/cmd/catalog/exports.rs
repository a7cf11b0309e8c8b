//! `isthmus exports`, `export` and `unexport`: which peers see which services. By default none does.

mod release_0_1;

use proto::admin::v1::{Export, ExportChanged, ExportList, RemoveExportRequest, SetExportRequest};
use tonic::Code;

use super::services::format_export_targets;
use crate::{
    args::{ExportArgs, UnexportArgs},
    cmd::CommandContext,
    connect::{RegistryAdminClient, rpc},
    failure::{CliError, CliResult},
    render::{TextTable, print_stderr},
};

pub(crate) async fn print_exports(context: &CommandContext) -> CliResult {
    let client = context.connect_client().await?;
    let read = client.read_options().unwrap_or_default();
    let exports = rpc!(client.list_exports(read)).await?;
    context.print_output(&exports, |list: &ExportList| {
        let mut table = TextTable::new("SERVICE | TO");
        for export in &list.exports {
            table.add_row(&[&export.service, &format_export_targets(export)]);
        }
        table.render_or("no exports; let peers see a service with `isthmus export SERVICE --to all`")
    })
}

pub(crate) async fn export_service(context: &CommandContext, args: ExportArgs) -> CliResult {
    let export = export_from_args(&args)?;
    let client = context.connect_client().await?;
    let done = match (release_0_1::is_legacy_registry(&client).await?, args.replace) {
        (true, true) => release_0_1::replace_export(&client, export).await?,
        (true, false) => release_0_1::add_export_regions(&client, export).await?,
        (false, _) => send_export(&client, export, &args).await?,
    };
    context.print_output(&done, |done| render_export_result(&args.service, done))?;
    for warning in &done.warnings {
        print_stderr(&context.printer.hints.add_to_hints(&format!("warning: {warning}")));
    }
    if let Some(text) = done
        .export
        .and_then(|result| describe_other_export_regions(&args, &result))
    {
        print_stderr(&text);
    }
    Ok(())
}

async fn send_export(client: &RegistryAdminClient, export: Export, args: &ExportArgs) -> CliResult<ExportChanged> {
    let (replace, force, mut code) = (args.replace, args.force, Code::Ok);
    let code_slot = &mut code;
    let done = client.call(|mut admin| async move {
        // Use PutExport unless a flag needs SetExport, which a registry of release 0.2.0 lacks.
        let response = if replace || force {
            let export = Some(export);
            admin.set_export(SetExportRequest { export, replace, force }).await
        } else {
            admin.put_export(export).await
        };
        response.inspect_err(|status| *code_slot = status.code())
    });
    let done = done.await;
    done.map_err(|failure| match code {
        Code::NotFound | Code::FailedPrecondition if !force => {
            failure.with_hint("nothing was exported; add --force to export before the service or the peer exists")
        }
        Code::Unimplemented => CliError::failed("--replace and --force need a registry of version 0.3.0")
            .with_hint("upgrade the registry, or remove regions with `isthmus unexport SERVICE --from REGION`"),
        _ => failure,
    })
}

/// Returns a note if the service stays exported to regions that the command did not name. This may surprise users of
/// release 0.1.0, where `--to` replaced the regions.
fn describe_other_export_regions(args: &ExportArgs, result: &Export) -> Option<String> {
    let kept = match result.to_all {
        true => vec!["all".to_owned()],
        false => result.to.clone(),
    };
    let kept: Vec<_> = kept.into_iter().filter(|region| !args.to.contains(region)).collect();
    let (service, to) = (&args.service, args.to.join(","));
    (!kept.is_empty()).then(|| {
        format!(
            "note: --to adds regions, so {service} is still exported to {}. To export only to {to}: isthmus export {service} --to {to} --replace",
            kept.join(",")
        )
    })
}

/// Whether the values of `flag` are the keyword `all`. Fails if they mix it with regions.
fn is_all_regions(flag: &str, regions: &[String]) -> CliResult<bool> {
    let is_all = regions.iter().any(|region| region == "all");
    if is_all && regions.len() > 1 {
        return Err(CliError::usage(format!(
            "{flag}: give either `all` or regions, not both"
        )));
    }
    Ok(is_all)
}

fn export_from_args(args: &ExportArgs) -> CliResult<Export> {
    let to_all = is_all_regions("--to", &args.to)?;
    Ok(Export {
        service: args.service.clone(),
        to_all,
        to: if to_all { Vec::new() } else { args.to.clone() },
        // The registry sets the timestamp.
        created_at_ms: 0,
    })
}

/// A request without regions removes the whole export.
fn removal_from_args(UnexportArgs { service, mut from }: UnexportArgs) -> CliResult<RemoveExportRequest> {
    if is_all_regions("--from", &from)? {
        from.clear();
    }
    Ok(RemoveExportRequest { service, from })
}

pub(crate) async fn unexport_service(context: &CommandContext, args: UnexportArgs) -> CliResult {
    let request = removal_from_args(args)?;
    let service = request.service.clone();
    let client = context.connect_client().await?;
    let done = if !request.from.is_empty() && release_0_1::is_legacy_registry(&client).await? {
        release_0_1::remove_export_regions(&client, request).await?
    } else {
        rpc!(client.remove_export(request)).await?
    };
    context.print_output(&done, |done| render_export_result(&service, done))
}

/// Describes where the service is now exported.
fn render_export_result(service: &str, done: &ExportChanged) -> String {
    match &done.export {
        Some(export) => format!("{service} is exported to {}", format_export_targets(export)),
        None => format!("{service} is not exported"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::failure::CliExitCode;

    fn build_export_args(regions: &[&str]) -> ExportArgs {
        ExportArgs {
            service: "pay.shop".into(),
            to: regions.iter().map(|&region| region.to_owned()).collect(),
            replace: false,
            force: false,
        }
    }

    pub(crate) fn build_test_export(regions: &[&str]) -> CliResult<Export> {
        export_from_args(&build_export_args(regions))
    }

    #[test]
    fn export_note_lists_regions_that_remain_exported_to() {
        let note = |named: &[&str], result: &[&str]| {
            describe_other_export_regions(&build_export_args(named), &build_test_export(result).unwrap())
        };
        let text = note(&["us"], &["all"]).unwrap();
        assert!(text.contains("still exported to all"), "{text}");
        assert!(text.ends_with("isthmus export pay.shop --to us --replace"), "{text}");
        assert!(note(&["us"], &["ap", "us"]).unwrap().contains("still exported to ap."));
        assert_eq!(note(&["us", "ap"], &["ap", "us"]), None);
        assert_eq!(note(&["all"], &["all"]), None);
    }

    #[test]
    fn export_to_all_cannot_be_combined_with_region_names() {
        assert!(build_test_export(&["all"]).unwrap().to_all);
        assert_eq!(build_test_export(&["us", "ap"]).unwrap().to, ["us", "ap"]);
        assert_eq!(build_test_export(&["all", "us"]).unwrap_err().exit, CliExitCode::Usage);
    }

    #[test]
    fn output_shows_current_export_regions() {
        let export = Export {
            to: vec!["ap".into(), "us".into()],
            ..Export::default()
        };
        let done = |export| ExportChanged {
            export,
            ..ExportChanged::default()
        };
        assert_eq!(
            render_export_result("pay.shop", &done(Some(export))),
            "pay.shop is exported to ap,us"
        );
        assert_eq!(
            render_export_result("pay.shop", &done(None)),
            "pay.shop is not exported"
        );
    }

    #[test]
    fn unexport_from_all_removes_the_whole_export() {
        let regions = |from: &[&str]| {
            let ExportArgs { service, to, .. } = build_export_args(from);
            removal_from_args(UnexportArgs { service, from: to }).map(|request| request.from)
        };
        assert_eq!(regions(&["all"]).unwrap(), Vec::<String>::new());
        assert_eq!(regions(&["us", "ap"]).unwrap(), ["us", "ap"]);
        assert_eq!(regions(&["all", "us"]).unwrap_err().exit, CliExitCode::Usage);
    }
}
