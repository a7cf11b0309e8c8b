//! Originates TLS with the Secret in a DestinationRule's `credentialName`. A proxy reads only Secrets of its own namespace,
//! and only from the first connection for which a rule entitles it to one.

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use futures_util::{StreamExt, stream};
use mesh::{
    route::{CredentialUser, LiveClient},
    rules::{ClientTlsSettings, TlsCredential},
    runtime::{ExitPolicy, TaskSupervisor, clock},
    subscribe::ViewReader,
};
use parking_lot::Mutex;
use rustls::{ClientConfig, client::Resumption, sign::SingleCertAndKey};
use rustls_pki_types::ServerName;
use tokio::{net::TcpStream, sync::watch};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tracing::warn;

use super::backend_tls::apply_verification_with;
use crate::{
    roots,
    secrets::{
        credentials::Credentials,
        source::{SecretSource, SecretUpdates},
    },
};

/// A source that denies access never answers, and the client should learn why before it gives up.
const FIRST_VERSION_TIMEOUT: Duration = Duration::from_secs(3);

/// `None` until the source has answered.
type LoadedCredentials = Option<Arc<Credentials>>;

pub(crate) struct ClientCredentials {
    pub(crate) source: Arc<dyn SecretSource>,
    pub(crate) user: CredentialUser,
    pub(crate) client: LiveClient,
    pub(crate) views: ViewReader,
    pub(crate) tasks: TaskSupervisor,
    /// At most one for each `credentialName` in the view. Removing one ends its task.
    pub(crate) watches: Mutex<HashMap<TlsCredential, watch::Receiver<LoadedCredentials>>>,
}

impl ClientCredentials {
    /// Forgets the keys that this proxy may no longer use.
    pub(crate) fn remove_unused(&self) {
        self.watches.lock().retain(|credential, _| self.may_use(credential));
    }

    fn may_use(&self, credential: &TlsCredential) -> bool {
        self.user.may_use(&self.views.load(), &self.client.load(), credential)
    }

    /// Runs a handshake with the current version of the Secret. Needs a timeout.
    pub(crate) async fn connect(
        &self,
        tcp: TcpStream,
        (tls, credential): (&ClientTlsSettings, &TlsCredential),
        alpn: Vec<Vec<u8>>,
    ) -> io::Result<TlsStream<TcpStream>> {
        let failed = |reason: String| io::Error::other(format!("tls.credentialName {}: {reason}", credential.secret));
        let mut versions = self.subscribe(credential).map_err(failed)?;
        let loaded = tokio::time::timeout(FIRST_VERSION_TIMEOUT, versions.wait_for(Option::is_some))
            .await
            .ok()
            .and_then(|it| (*it.ok()?).clone());
        let loaded: Arc<Credentials> = loaded.unwrap_or_default();
        let mut config = build_config(tls, credential, &loaded).map_err(failed)?;
        config.alpn_protocols = alpn;
        let name = tls.server_name.as_deref().unwrap_or_default().to_owned();
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let stream = TlsConnector::from(Arc::new(config)).connect(name, tcp).await?;
        let chain = stream.get_ref().1.peer_certificates().unwrap_or_default();
        if chain.iter().any(|it| loaded.authorities.is_revoked(it)) {
            return Err(failed("ca.crl revokes the server's certificate".to_owned()));
        }
        Ok(stream)
    }

    fn subscribe(&self, credential: &TlsCredential) -> Result<watch::Receiver<LoadedCredentials>, String> {
        let namespace = self.client.load().namespace.clone();
        let namespace = namespace.filter(|_| self.may_use(credential)).ok_or(match self.user {
            CredentialUser::Sidecar => "a sidecar needs a DestinationRule of its namespace with a workloadSelector",
            CredentialUser::Gateway => "a gateway needs a DestinationRule of its namespace or a root namespace",
        })?;
        if let Some(known) = self.watches.lock().get(credential) {
            return Ok(known.clone());
        }
        let (sender, receiver) = watch::channel(None);
        let names = [credential.secret.to_string(), format!("{}-cacert", credential.secret)];
        let updates = names.each_ref().map(|name| self.source.watch(namespace.as_str(), name));
        let following = follow_secrets(names, updates, sender);
        self.tasks
            .spawn_until_shutdown("client-credentials", ExitPolicy::Ignore, following);
        self.watches.lock().insert(credential.clone(), receiver.clone());
        Ok(receiver)
    }
}

/// Publishes the key pair of `<name>` with the CAs of `<name>-cacert`, or with its own if that has never existed.
async fn follow_secrets(names: [String; 2], updates: [SecretUpdates; 2], sender: watch::Sender<LoadedCredentials>) {
    let [main, separate] = updates;
    let mut updates = stream::select(stream::repeat(0_usize).zip(main), stream::repeat(1_usize).zip(separate));
    let mut loaded: [Option<Credentials>; 2] = [None, None];
    let mut has_separate_ca = false;
    loop {
        let (at, data) = tokio::select! {
            Some(update) = updates.next() => update,
            () = sender.closed() => return,
        };
        has_separate_ca |= at == 1 && data.is_some();
        let next = loaded[at]
            .take()
            .unwrap_or_default()
            .with_version(&data.unwrap_or_default());
        let next = loaded[at].insert(next);
        next.select_key_pair(Vec::new, clock::wall());
        if let Some(error) = &next.error {
            warn!(secret = %names[at], %error, "invalid certificate; the last valid one, if any, stays in use");
        }
        if let [Some(main), Some(separate)] = &loaded {
            let mut joined = main.clone();
            if has_separate_ca {
                let (own, other) = (&mut joined.authorities, &separate.authorities);
                own.certificates.clone_from(&other.certificates);
                own.revocations.extend(other.revocations.iter().cloned());
            }
            sender.send_replace(Some(Arc::new(joined)));
        }
    }
}

fn build_config(
    tls: &ClientTlsSettings,
    credential: &TlsCredential,
    loaded: &Credentials,
) -> Result<ClientConfig, String> {
    if loaded.is_empty() {
        return Err("the Secret is missing or invalid, or this workload may not read it".to_owned());
    }
    let mut loaded = loaded.clone();
    // A renewed certificate may have become valid since it was read.
    loaded.select_key_pair(Vec::new, clock::wall());
    let trusted = loaded.authorities.certificates;
    let builder =
        roots::client_config_builder_for(trusted.clone(), "ca.crt, or in the -cacert Secret that replaces it")?;
    let mut config = match (credential.is_mutual, loaded.key_pair) {
        (false, _) => builder.with_no_client_auth(),
        (true, Some(pair)) => builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(pair))),
        (true, None) => return Err("the Secret has no valid tls.crt and tls.key".to_owned()),
    };
    config.resumption = Resumption::disabled();
    apply_verification_with(&mut config, tls, || Ok(trusted))?;
    Ok(config)
}
