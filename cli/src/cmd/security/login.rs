//! `isthmus login`: exchanges an ID token for operator credentials. No token is stored.

mod flows;

use std::{fs, path::Path};

use mesh::{
    identity::{
        BootstrapTrust, CertVerifyError, ExpectedPeer, KeyRequest, SystemRole, TrustDomain, replace_private_file,
        write_private_file,
    },
    input::read_credential,
    model::{RegionId, Timestamp},
    net::grpc::{ChannelTimeouts, ClientCredentials, GrpcDialError, connect_any_node, prefer_quorum},
    runtime::clock,
};
use proto::registry::v1::{LoginOptionsRequest, LoginRequest, certificates_client::CertificatesClient};
use rustls_pki_types::{CertificateDer, pem::PemObject};
use serde_json::json;

use super::operators::write_credentials;
use crate::{
    args::LoginArgs,
    cmd::CommandContext,
    connect::{BUNDLE_FILE, find_registry_addresses},
    failure::{CliError, CliResult, OrFail},
    render::{format_duration, sanitize_text},
};

/// Holds the trust domain, and marks credentials that the next login may replace.
const LOGIN_FILE: &str = "login";
const ROOTS_HINT: &str =
    "pass the region's current roots with --ca-file; they are bundle.pem in any operator's credentials";

pub(crate) async fn run(context: &CommandContext, args: LoginArgs) -> CliResult {
    if context.global.context.is_some() {
        return Err(CliError::usage(
            "--context needs no login; name the region with --registry",
        ));
    }
    let (trust, shown) = (load_trust(&args)?, args.to.display());
    let addresses = find_registry_addresses(&context.registry_addresses()?, &args.to)?;
    let (domain, credentials) = (trust.trust_domain().clone(), ClientCredentials::from(trust));
    // Once for each call, because the registry closes idle anonymous connections.
    let connect = || async {
        let expect = ExpectedPeer::System(SystemRole::Registry, domain.clone());
        let (connect, call) = (context.global.timeout, Some(context.global.timeout));
        let timeouts = ChannelTimeouts { connect, call };
        let channel = connect_any_node(&addresses, &credentials, &expect, timeouts).await;
        let channel = channel.map_err(|error| explain_dial_error(&error, &domain))?;
        let channel = prefer_quorum(channel, &addresses, &credentials, &expect, timeouts).await;
        CliResult::Ok(CertificatesClient::new(channel))
    };
    let issuer = args.issuer.clone().unwrap_or_default();
    let options = connect()
        .await?
        .get_login_options(LoginOptionsRequest { issuer })
        .await?;
    check_writable(&args.to)?;

    let key = KeyRequest::generate().or_fail()?;
    let timeout = context.global.timeout;
    let id_token = Box::pin(flows::obtain_id_token(options.get_ref(), key.der(), &args, timeout)).await;
    let request = LoginRequest {
        csr: key.der().to_vec().into(),
        id_token: id_token.map_err(|error| CliError::failed(sanitize_text(&error)))?,
        binding: args.binding.unwrap_or_default(),
    };
    let issued = connect().await?.login(request).await?.into_inner();
    let not_written = format!("credentials not written to {shown}");
    let chain = issued.chain.iter().map(|der| der.to_vec()).collect();
    let svid = key.complete(chain).or_fail_with(&not_written)?;
    write_private_file(&args.to, LOGIN_FILE, domain.as_str()).or_fail_with(&not_written)?;
    write_credentials(&svid, &issued, &args.to, &addresses).or_fail_with(not_written)?;
    let (name, id, until_ms) = (svid.name().unwrap_or_default(), &issued.spiffe_id, issued.not_after_ms);
    let lifetime = format_duration(Timestamp(until_ms).since(clock::wall()));
    let output = json!({"name": name, "spiffe_id": id, "credentials": shown.to_string(), "until_ms": until_ms});
    context.print_output(&output, |_| {
        format!("logged in as {name} ({id}) for {lifetime}\nnext: export ISTHMUS_CREDENTIALS={shown}")
    })
}

fn explain_dial_error(error: &GrpcDialError, domain: &TrustDomain) -> CliError {
    match error.certificate_error() {
        Some(CertVerifyError::UnknownTrustDomain(actual)) => {
            CliError::unreachable(format!("the registry's trust domain is {actual}, not {domain}"))
                .with_hint(format!("pass --trust-domain {actual}, or check --registry"))
        }
        Some(CertVerifyError::WrongCa(_)) => CliError::unreachable(error).with_hint(ROOTS_HINT),
        _ => CliError::unreachable(error),
    }
}

/// Creates the directory, and leaves the files of an earlier login as they are.
fn check_writable(directory: &Path) -> CliResult {
    let name = ".probe";
    replace_private_file(directory, name, |_| Ok(()))
        .and_then(|()| fs::remove_file(directory.join(name)))
        .or_fail_with(format!("cannot write to {}", directory.display()))
        .map_err(|error| error.with_hint("choose another directory with --to"))
}

fn load_trust(args: &LoginArgs) -> CliResult<BootstrapTrust> {
    let earlier = read_credential(args.to.join(LOGIN_FILE)).ok();
    if earlier.is_none() && args.to.read_dir().is_ok_and(|mut files| files.next().is_some()) {
        let text = format!("{} has other files; choose a new directory", args.to.display());
        return Err(CliError::refused(text));
    }
    let domain = args.trust_domain.clone().or(earlier);
    let domain = domain.ok_or_else(|| CliError::usage("the first login needs --trust-domain and --ca-file"))?;
    let domain = TrustDomain::parse(&domain).map_err(CliError::usage)?;
    let path = args.ca_file.clone().unwrap_or_else(|| args.to.join(BUNDLE_FILE));
    let unreadable = format!("cannot read the region's roots from {}", path.display());
    load_roots(&path, domain).map_err(|error| error.context(unreadable).with_hint(ROOTS_HINT))
}

fn load_roots(path: &Path, domain: TrustDomain) -> CliResult<BootstrapTrust> {
    let pem = read_credential(path).or_fail()?;
    let roots = CertificateDer::pem_slice_iter(pem.as_bytes()).flatten();
    let roots: Vec<_> = roots.map(|der| der.to_vec()).collect();
    if roots.is_empty() {
        return Err(CliError::failed("the file has no PEM certificates"));
    }

    // Verification does not use the region's name.
    let region = RegionId::parse("local").or_fail()?;
    BootstrapTrust::new(domain, &region, roots).or_fail()
}
