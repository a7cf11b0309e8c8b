//! Upgrade requests that have a body.

use std::future::poll_fn;

use bytes::{Bytes, BytesMut};
use http::{Method, request};

use super::{
    body::{BodyError, BodyFrame, ReadBody},
    call::ProxyRequest,
    headers::{UPGRADE_AFTER_BODY, find_header, parse_content_length},
};

/// A request with a larger body is forwarded without its upgrade.
pub(crate) const UPGRADE_BODY_BYTES_MAX: u64 = 32 * 1024;

/// The body of an upgrade request, such as `docker exec` sends. It is a request extension, because the request's stream
/// carries the new protocol.
#[derive(Clone, Debug)]
pub(crate) struct UpgradeBody(pub(crate) Bytes);

impl UpgradeBody {
    /// Reads as many bytes as `head` declares, and attaches them to it.
    pub(crate) async fn attach(head: &mut request::Parts, body: &mut impl ReadBody) -> Result<(), BodyError> {
        let length = parse_content_length(&head.headers).filter(|length| *length <= UPGRADE_BODY_BYTES_MAX);
        let (length, mut data) = (length.ok_or(BodyError::Length)? as usize, BytesMut::new());
        while data.len() < length {
            match poll_fn(|cx| body.poll_frame(cx)).await? {
                Some(BodyFrame::Data(part)) if data.len() + part.len() <= length => data.extend_from_slice(&part),
                _ => return Err(BodyError::Length),
            }
        }
        head.extensions.insert(Self(data.freeze()));
        Ok(())
    }
}

impl ProxyRequest {
    pub(crate) fn upgrade_body(&self) -> Option<&Bytes> {
        self.upgrade.as_ref()?;
        self.head.extensions.get().map(|UpgradeBody(data)| data)
    }

    /// Restores an upgrade request that another proxy has sent as an ordinary one, because it has a body.
    pub(crate) async fn receive_upgrade_body(&mut self, body: &mut impl ReadBody) -> Result<(), BodyError> {
        if body.is_end_stream() || find_header(&self.head.headers, &UPGRADE_AFTER_BODY).is_none() {
            return Ok(());
        }
        if !matches!(self.head.method, Method::POST | Method::PUT | Method::PATCH) {
            return Err(BodyError::Length);
        }
        (self.upgrade, self.is_grpc) = (self.head.headers.remove(UPGRADE_AFTER_BODY), false);
        Box::pin(UpgradeBody::attach(&mut self.head, body)).await
    }
}
