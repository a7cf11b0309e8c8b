//! Creates clients for the API server. They reach it through the proxy that kubectl would use.
//!
//! The proxy features of `kube` stay off: they match `NO_PROXY` against the proxy instead of the server, and reject a
//! list with an empty entry.

mod kubectl_proxy;

use std::{sync::Arc, time::Duration};

use http::header;
use kube::{
    Client, Config,
    client::{AuthError, Body, ClientBuilder, ConfigExt},
    config::{ExecConfig, KubeConfigOptions, Kubeconfig, KubeconfigError},
};
use mesh::net::{forward_proxy::ForwardProxy, http_client::USER_AGENT};
use tokio::time::timeout;

use self::kubectl_proxy::connect_through_kubectl;
use crate::watch::WATCH_SECONDS;

/// By default, `kube` waits forever for a response, so one lost list would freeze its watch.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);
pub(crate) const API_TIMEOUT: Duration = Duration::from_secs(10);

/// Creates a daemon's client. Without a kubeconfig it is in a pod, and reaches its own API server directly.
#[doc(hidden)]
pub async fn connect_api_server() -> kube::Result<Client> {
    let unusable = match Box::pin(load_context(None)).await {
        Err(kube::Error::InferKubeconfig(error)) => error,
        result => return result,
    };
    match Config::infer().await {
        Ok(config) => build_client(config, None),
        // This error would quote the file again.
        Err(_) if matches!(unusable, KubeconfigError::Parse(_)) => Err(unusable.into()),
        Err(error) => Err(kube::Error::InferConfig(error)),
    }
}

/// Connects a command to a kubeconfig context, by default the current one.
///
/// kubectl accepts more kubeconfigs and certificates than `kube` does, such as the X.509 v1 certificates of MicroK8s. So
/// if only kubectl reaches the server, it carries the requests.
#[doc(hidden)]
pub async fn connect_context(context: Option<&str>) -> kube::Result<Client> {
    let error = match Box::pin(load_context(context)).await {
        Ok(client) => match timeout(API_TIMEOUT, client.apiserver_version()).await {
            Ok(Ok(_) | Err(kube::Error::Api(_))) => return Ok(client),
            Ok(Err(error)) => error,
            Err(_) => {
                return Err(kube::Error::Service(
                    format!("no response within {API_TIMEOUT:?}").into(),
                ));
            }
        },
        // kubectl would run the same plugin, and hide its prompt.
        Err(error @ kube::Error::Auth(AuthError::AuthExec(_))) => return Err(error),
        Err(error) => error,
    };
    let through_kubectl = async {
        let client = connect_through_kubectl(context).await?;
        client.apiserver_version().await.ok().map(|_| client)
    };
    timeout(API_TIMEOUT, through_kubectl).await.ok().flatten().ok_or(error)
}

async fn load_context(context: Option<&str>) -> kube::Result<Client> {
    let mut kubeconfig = Kubeconfig::read().map_err(remove_snippet)?;
    let proxy_url = find_proxy_url(&kubeconfig, context);
    let options = KubeConfigOptions {
        context: context.map(str::to_owned),
        ..KubeConfigOptions::default()
    };

    // Without a `proxy-url`, `kube` parses `HTTPS_PROXY` by its own rules. Nothing dials this placeholder.
    for cluster in kubeconfig.clusters.iter_mut().filter_map(|it| it.cluster.as_mut()) {
        cluster.proxy_url = Some("http://unused.invalid".to_owned());
    }
    let mut config = Config::from_custom_kubeconfig(kubeconfig, &options).await?;
    if config.cluster_url.scheme().is_none() {
        let text = format!("its server {} must begin with https://", config.cluster_url);
        return Err(KubeconfigError::LoadClusterOfContext(text).into());
    }
    // kubectl prefers `tokenFile` to `token`, unless the file is missing or empty. `kube` would send the stale token.
    if let (Some(_), Some(path)) = (&config.auth_info.token, &config.auth_info.token_file)
        && mesh::input::load_credential(path.as_ref())
            .await
            .is_ok_and(|token| !token.trim().is_empty())
    {
        config.auth_info.token = None;
    }
    // A credential plugin can ask for the cluster's settings.
    if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|it| it.cluster.as_mut()) {
        cluster.proxy_url.clone_from(&proxy_url);
    }

    let proxy = match proxy_url {
        Some(url) => ForwardProxy::parse("proxy-url", &url).map(Some),
        None => ForwardProxy::from_environment(&config.cluster_url),
    };
    let plugin = config.auth_info.exec.clone();
    let client = build_client(config, proxy.map_err(|error| kube::Error::Service(error.into()))?);
    client.map_err(|error| match (error, plugin) {
        (kube::Error::Auth(error), Some(plugin)) => kube::Error::Auth(describe_plugin_error(error, &plugin)),
        (error, _) => error,
    })
}

/// A parse error quotes the lines around it, which may hold a token or a key.
fn remove_snippet(error: KubeconfigError) -> KubeconfigError {
    match error {
        KubeconfigError::Parse(error) => {
            KubeconfigError::Parse(Box::new(serde::de::Error::custom(error.without_snippet())))
        }
        error => error,
    }
}

/// Names the credential plugin, and leaves out its environment and its output, which may be secret.
fn describe_plugin_error(error: AuthError, plugin: &ExecConfig) -> AuthError {
    let problem = match error {
        AuthError::AuthExecStart(error) => {
            let hint = plugin.install_hint.as_deref().unwrap_or("install it");
            format!("cannot be run: {error}; {hint}")
        }
        AuthError::AuthExecRun { out, .. } => {
            format!("failed with {}. {}", out.status, String::from_utf8_lossy(&out.stderr))
        }
        AuthError::AuthExecParse(_) => "printed no ExecCredential".to_owned(),
        error => return error,
    };
    let command = plugin.command.as_deref().unwrap_or_default();
    AuthError::AuthExec(format!("plugin {command} {}", problem.trim_end()))
}

fn find_proxy_url(kubeconfig: &Kubeconfig, context: Option<&str>) -> Option<String> {
    let name = context.or(kubeconfig.current_context.as_deref())?;
    let context = kubeconfig.contexts.iter().find(|it| it.name == name)?;
    let name = context.context.as_ref()?.cluster.as_str();
    let cluster = kubeconfig.clusters.iter().find(|it| it.name == name)?;
    cluster.cluster.as_ref()?.proxy_url.clone().filter(|it| !it.is_empty())
}

fn build_client(mut config: Config, proxy: Option<ForwardProxy>) -> kube::Result<Client> {
    config.headers.push((header::USER_AGENT, USER_AGENT.clone()));
    let Some(proxy) = proxy else {
        config.proxy_url = None;
        config.read_timeout = Some(READ_TIMEOUT);
        config.reset_reader_on_write = true;
        return Client::try_from(config);
    };

    let tls = Arc::new(config.rustls_client_config()?);
    let name = config.tls_server_name.as_deref().or(config.cluster_url.host());
    let service = proxy.into_http_client::<Body>(tls, name.unwrap_or_default().to_owned(), READ_TIMEOUT);
    let builder = ClientBuilder::new(service, config.default_namespace.as_str())
        .with_layer(&config.extra_headers_layer()?)
        .with_layer(&config.base_uri_layer());
    Ok(match config.auth_layer()? {
        Some(auth) => builder.with_layer(&auth).build(),
        None => builder.build(),
    })
}
