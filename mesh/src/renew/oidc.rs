//! A platform's OpenID Connect token. It can expire within a minute, so it is read again for each attempt.

use std::{io, path::PathBuf, process::Stdio, sync::Arc, time::Duration};

use tokio::{io::AsyncReadExt, process::Command};

use crate::identity::{TrustBundle, jwt::KeySet};

/// A cloud's command-line tool can take many seconds on a machine that is still booting.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(30);
/// Tokens have a few kilobytes.
const OUTPUT_BYTES_MAX: u64 = 64 * 1024;

/// Where a machine gets its token, and the roots that verify the registry before the token is sent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OidcCredentials {
    pub(super) source: OidcTokenSource,
    pub(super) bundle: Arc<TrustBundle>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum OidcTokenSource {
    File(PathBuf),
    /// A shell command.
    Command(String),
}

impl OidcTokenSource {
    /// Errors never quote the output, which could be another credential.
    pub(super) async fn load(&self) -> Result<String, String> {
        let (key, text) = match self {
            Self::File(path) => ("oidc_token_file", crate::input::load_credential(path).await),
            Self::Command(command) => {
                let output = tokio::time::timeout(COMMAND_TIMEOUT, run_command(command)).await;
                ("oidc_token_command", output.unwrap_or_else(|late| Err(late.into())))
            }
        };
        let text = text.map_err(|error| format!("no token from identity.{key}: {error}"))?;
        let token = text.trim();
        match token.starts_with("ey") && KeySet::claimed_issuer(token).is_some() {
            true => Ok(token.to_owned()),
            false => Err(format!("identity.{key} must yield a JWT and nothing else")),
        }
    }
}

async fn run_command(line: &str) -> io::Result<String> {
    let mut command = Command::new("/bin/sh");
    command.args(["-c", line]).stdin(Stdio::null()).stdout(Stdio::piped());
    let (mut child, mut text) = (command.kill_on_drop(true).spawn()?, String::new());
    if let Some(output) = child.stdout.take() {
        output.take(OUTPUT_BYTES_MAX).read_to_string(&mut text).await?;
    }
    match child.wait().await? {
        status if status.success() => Ok(text),
        status => Err(io::Error::other(status.to_string())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn command_must_succeed_and_print_only_a_token() {
        let load = async |line: &str| OidcTokenSource::Command(line.to_owned()).load().await;
        assert_eq!(load("echo eyJ9.e30.c2ln").await.unwrap(), "eyJ9.e30.c2ln");
        for line in ["echo eyJ9.e30.c2ln; exit 1", "echo token=eyJ9.e30.c2ln", "true", "yes"] {
            assert!(!load(line).await.unwrap_err().contains("c2ln"), "{line}");
        }
    }
}
