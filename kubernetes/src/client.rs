//! Creates clients for the API server. They reach it through the proxy that kubectl would use.
//!
//! The proxy features of `kube` stay off: they match `NO_PROXY` against the proxy instead of the server, and reject a
//! list with an empty entry.

use std::{sync::Arc, time::Duration};

use http::header;
use kube::{
    Client, Config,
    client::{Body, ClientBuilder, ConfigExt},
    config::{KubeConfigOptions, Kubeconfig},
};
use mesh::net::{forward_proxy::ForwardProxy, http_client::USER_AGENT};

use crate::watch::WATCH_SECONDS;

/// By default, `kube` waits forever for a response, so one lost list would freeze its watch.
const READ_TIMEOUT: Duration = Duration::from_secs(WATCH_SECONDS as u64 + 10);

/// Creates a daemon's client. Without a kubeconfig it is in a pod, and reaches its own API server directly.
#[doc(hidden)]
pub async fn connect_api_server() -> kube::Result<Client> {
    match Box::pin(connect_context(None)).await {
        Err(kube::Error::InferKubeconfig(_)) => {}
        result => return result,
    }
    build_client(Config::infer().await.map_err(kube::Error::InferConfig)?, None)
}

/// Creates a client for a kubeconfig context, by default the current one.
#[doc(hidden)]
pub async fn connect_context(context: Option<&str>) -> kube::Result<Client> {
    let mut kubeconfig = Kubeconfig::read()?;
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
    // A credential plugin can ask for the cluster's settings.
    if let Some(cluster) = config.auth_info.exec.as_mut().and_then(|it| it.cluster.as_mut()) {
        cluster.proxy_url.clone_from(&proxy_url);
    }

    let proxy = match proxy_url {
        Some(url) => ForwardProxy::parse("proxy-url", &url).map(Some),
        None => ForwardProxy::from_environment(&config.cluster_url),
    };
    build_client(config, proxy.map_err(|error| kube::Error::Service(error.into()))?)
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
