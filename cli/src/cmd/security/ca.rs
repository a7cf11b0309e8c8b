//! `isthmus ca`: the region's certificate authority and root rotation.

use std::path::Path;

use proto::admin::v1::{
    AuthorityStatus, CancelSigningRequest, ImportAuthorityRequest, RequestAuthorityRequest, RotateAuthorityRequest,
};

use crate::{
    args::CaCommand,
    cmd::CommandContext,
    connect::rpc,
    failure::{CliError, CliResult, OrFail},
    render::{pluralize, print_stderr},
};

pub(crate) async fn run(context: &CommandContext, command: CaCommand) -> CliResult {
    let client = context.connect_client().await?;
    match command {
        CaCommand::Rotate => {
            let done = rpc!(client.rotate_authority(RotateAuthorityRequest {})).await?;
            let text = "root rotation started\n  next: isthmus ca status";
            context.print_output(&done, |_| text.to_owned())
        }
        CaCommand::Request { cancel: true, .. } => {
            let done = rpc!(client.cancel_signing(CancelSigningRequest {})).await?;
            context.print_output(&done, |_| "signing request canceled".to_owned())
        }
        CaCommand::Request { new_key, .. } => {
            let before = rpc!(client.get_authority(client.read_options().unwrap_or_default())).await?;
            let request = rpc!(client.request_authority(RequestAuthorityRequest { new_key })).await?;
            if before.requested_ms != 0 && !new_key {
                print_stderr("note: this request was already pending, perhaps for a new key; --cancel discards it");
            }
            if !before.signer.is_empty() {
                print_stderr(
                    "note: not signed yet; the leader asks the signer, and `isthmus ca status` shows the result",
                );
            }
            context.print_output(&request, |request| request.csr.trim_end().to_owned())
        }
        CaCommand::Import { chain, root } => {
            let (chain, root) = (read_certificate_file(&chain)?, read_certificate_file(&root)?);
            let status = rpc!(client.import_authority(ImportAuthorityRequest { chain, root })).await?;
            context.print_output(&status, |status| {
                format!("certificate imported\n{}", render_ca_status(status))
            })
        }
        CaCommand::Status => {
            let read = client.read_options().unwrap_or_default();
            let status = rpc!(client.get_authority(read)).await?;
            context.print_output(&status, render_ca_status)
        }
    }
}

fn read_certificate_file(path: &Path) -> CliResult<String> {
    let shown = path.display();
    let text = mesh::input::read_credential(path).or_fail_with(format!("cannot read {shown}"))?;
    if text.contains("PRIVATE KEY-----") {
        return Err(CliError::usage(format!(
            "{shown} contains a private key; give only certificates"
        )));
    }
    Ok(text)
}

fn render_ca_status(status: &AuthorityStatus) -> String {
    let seconds = u64::try_from(status.issuing_ends_ms / 1000).unwrap_or(0);
    let ends = std::time::UNIX_EPOCH + std::time::Duration::from_secs(seconds);
    let mut text = format!(
        "issuing certificate until {}\nbundle {} with {}\n",
        humantime::format_rfc3339_seconds(ends),
        status.sequence,
        pluralize(status.anchors.into(), "anchor"),
    );
    for (label, value) in [
        ("signed by", &status.issuer),
        ("signer", &status.signer),
        ("signer error", &status.signer_error),
        ("warning", &status.shared_anchor),
        ("root rotation", &status.stage),
    ] {
        if !value.is_empty() {
            text += &format!("{label}: {value}\n");
        }
    }
    if !status.waits_for.is_empty() {
        text += &format!("waiting for {}\n", status.waits_for.join(", "));
    }
    text.push_str(&status.next);
    if !status.stage.is_empty() {
        text.push_str(
            "\nnote: once the new root signs, older tokens stop working, and operators need the new bundle.pem; \
             see docs/guides/rotate-the-authority.md",
        );
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_shows_rotation_stage_and_pending_peers() {
        let status = AuthorityStatus {
            issuing_ends_ms: 1_800_000_000_000,
            anchors: 2,
            sequence: 7,
            stage: "published".into(),
            waits_for: vec!["us".into()],
            next: "waits".into(),
            ..AuthorityStatus::default()
        };
        let text = render_ca_status(&status);
        for part in ["2027-01-15", "bundle 7 with 2 anchors", "published", "waiting for us"] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }
}
