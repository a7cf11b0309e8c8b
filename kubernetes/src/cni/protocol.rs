//! The messages between the plugin and the agent. Each connection carries one JSON value in each direction, and the
//! sender then closes its side.

use std::{io, path::PathBuf};

use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

const MESSAGE_BYTES_MAX: u64 = 64 * 1024;

/// Asks for the capture rules of a pod whose network has just been set up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CaptureRequest {
    pub(super) namespace: String,
    pub(super) name: String,
    /// Tells a pod from an earlier one of the same name. Some runtimes do not pass it.
    pub(super) uid: Option<String>,
    pub(super) netns: PathBuf,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum CaptureResponse {
    Applied,
    /// The pod has no sidecar, or an init container applies its rules.
    NotNeeded,
    /// The agent cannot read the pod.
    Unknown,
    /// The pod needs rules, and they could not be applied.
    Failed(String),
}

pub(super) async fn send_message(stream: &mut UnixStream, message: &impl Serialize) -> io::Result<()> {
    let bytes = serde_json::to_vec(message)?;
    stream.write_all(&bytes).await?;
    stream.shutdown().await
}

pub(super) async fn receive_message<T: DeserializeOwned>(stream: &mut UnixStream) -> io::Result<T> {
    let mut bytes = Vec::new();
    stream.take(MESSAGE_BYTES_MAX).read_to_end(&mut bytes).await?;
    Ok(serde_json::from_slice(&bytes)?)
}
