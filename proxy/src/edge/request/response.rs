//! Removes what a response says about the inside of the mesh. An error of any proxy, this one or a backend's, keeps its
//! status and gets the request ID in place of its text.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    task::{Context, Poll},
};

use bytes::Bytes;
use http::{
    HeaderMap, HeaderValue, StatusCode,
    header::{CONTENT_LENGTH, CONTENT_TYPE},
    response,
};

use crate::{
    edge::grpc_web::GrpcWebEncoding,
    http::{
        body::{BodyError, BodyFrame, ResponseWriter, WriteBody},
        error::ResetCode,
        grpc,
        headers::{self, REASON, REQUEST_ID},
    },
    inbound::access::ResponseEdits,
};

/// Marks a response whose body an external authorization provider wrote for the client. Holds its content type.
#[derive(Clone, Debug)]
pub(super) struct ProviderBody(pub(super) Option<HeaderValue>);

/// What happens to the frames of a response.
enum BodyState {
    /// The head has not been sent.
    NotStarted,
    Forwarding,
    /// This text is sent in place of the first frame.
    Replacing(Bytes),
    /// The response has ended, and further frames are dropped.
    Replaced,
}

/// Writes responses for clients outside the mesh.
pub(super) struct PublicResponder<'a, R> {
    respond: &'a mut R,
    request_id: HeaderValue,
    /// The header changes that external authorization providers asked for.
    pub(super) edits: Option<ResponseEdits>,
    /// Set for a gRPC-Web request, until its response turns out not to be gRPC.
    pub(super) grpc_web: Option<GrpcWebEncoding>,
    is_draining: &'a AtomicBool,
    state: BodyState,
}

impl<'a, R: ResponseWriter> PublicResponder<'a, R> {
    pub(super) fn new(respond: &'a mut R, request_id: HeaderValue, is_draining: &'a AtomicBool) -> Self {
        Self {
            respond,
            request_id,
            edits: None,
            grpc_web: None,
            is_draining,
            state: BodyState::NotStarted,
        }
    }

    pub(super) fn has_started(&self) -> bool {
        !matches!(self.state, BodyState::NotStarted)
    }

    fn describe_request(&self) -> String {
        format!("request ID {}", self.request_id.to_str().unwrap_or_default())
    }

    fn hide_grpc_message(&self, headers: &mut HeaderMap) {
        if let (Some(message), Ok(public)) = (headers.get_mut(grpc::MESSAGE), self.describe_request().try_into()) {
            *message = public;
        }
    }

    #[cold]
    fn hide_error_details(&mut self, head: &mut response::Parts, end_of_stream: bool) {
        head.headers.insert(REQUEST_ID, self.request_id.clone());
        if let Some(ProviderBody(content_type)) = head.extensions.remove() {
            if let Some(content_type) = content_type {
                head.headers.insert(CONTENT_TYPE, content_type);
            }
            return;
        }
        self.hide_grpc_message(&mut head.headers);
        if !end_of_stream {
            let text = format!("{}\n{}\n", head.status, self.describe_request());
            let plain = HeaderValue::from_static("text/plain; charset=utf-8");
            head.headers.insert(CONTENT_TYPE, plain);
            head.headers.insert(CONTENT_LENGTH, text.len().into());
            self.state = BodyState::Replacing(text.into());
        }
    }

    /// Sends the replacement if it is still due.
    fn write_replacement(&mut self) -> Result<(), BodyError> {
        match std::mem::replace(&mut self.state, BodyState::Replaced) {
            BodyState::Replacing(text) => self.respond.write_frame(BodyFrame::Data(text), true),
            _ => Ok(()),
        }
    }

    fn is_replacing(&self) -> bool {
        matches!(self.state, BodyState::Replacing(_) | BodyState::Replaced)
    }
}

impl<R: ResponseWriter> ResponseWriter for PublicResponder<'_, R> {
    fn send_informational(&mut self, head: response::Parts) -> Result<(), BodyError> {
        self.respond.send_informational(head)
    }

    fn send_head(&mut self, mut head: response::Parts, end_of_stream: bool) -> Result<(), BodyError> {
        self.state = BodyState::Forwarding;
        if headers::find_header(&head.headers, &REASON).is_some() {
            self.hide_error_details(&mut head, end_of_stream);
        }
        headers::remove_matching_headers(&mut head.headers, |name| name.as_str().starts_with("x-isthmus-"));
        if let Some(edits) = &self.edits {
            edits.apply(&mut head.headers);
        }
        // HTTP/2 clients reject a length that no body follows.
        if head.status == StatusCode::NO_CONTENT {
            head.headers.remove(CONTENT_LENGTH);
        }
        self.grpc_web.take_if(|it| !it.translate_response(&mut head.headers));
        if self.is_draining.load(Ordering::Relaxed) {
            self.respond.close_after_response();
        }
        self.respond.send_head(head, end_of_stream)
    }

    fn poll_disconnected(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        match self.state {
            // A stream that has ended may look canceled.
            BodyState::Replaced => Poll::Pending,
            _ => self.respond.poll_disconnected(cx),
        }
    }

    fn close_after_response(&mut self) {
        self.respond.close_after_response();
    }

    fn set_reset_code(&mut self, code: ResetCode) {
        self.respond.set_reset_code(code);
    }

    fn abort(&mut self) {
        self.respond.abort();
    }
}

impl<R: ResponseWriter> WriteBody for PublicResponder<'_, R> {
    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        match self.state {
            BodyState::Replaced => Poll::Ready(Ok(())),
            _ => self.respond.poll_ready(cx),
        }
    }

    fn write_frame(&mut self, mut frame: BodyFrame, last: bool) -> Result<(), BodyError> {
        if self.is_replacing() {
            return self.write_replacement();
        }
        // Proxies end a broken gRPC response with such a message.
        if let BodyFrame::Trailers(trailers) = &mut frame
            && trailers
                .get(grpc::MESSAGE)
                .is_some_and(|it| it.as_bytes().starts_with(b"isthmus: "))
        {
            self.hide_grpc_message(&mut trailers.headers);
        }
        if let Some(encoding) = self.grpc_web {
            frame = encoding.encode(frame);
        }
        self.respond.write_frame(frame, last)
    }

    fn finish(&mut self) -> Result<(), BodyError> {
        match self.is_replacing() {
            true => self.write_replacement(),
            false => self.respond.finish(),
        }
    }

    fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), BodyError>> {
        self.respond.poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{http::exchange, inbound::access::DenialResponse, outbound::dispatch::ingress::CollectedResponse};

    async fn send((head, text): (response::Parts, String)) -> (HeaderMap, String) {
        let mut client = CollectedResponse::new(1024);
        let is_draining = AtomicBool::new(false);
        let mut respond = PublicResponder::new(&mut client, HeaderValue::from_static("7"), &is_draining);
        exchange::send_local_reply(&mut respond, head, text).await.unwrap();
        (client.head.unwrap().headers, String::from_utf8(client.body).unwrap())
    }

    #[tokio::test]
    async fn proxy_errors_keep_only_the_status_and_the_request_id() {
        let denial = || DenialResponse::provider_failed(&"AuthorizationPolicy shop/opa", "10.0.0.9 is down");
        let (headers, text) = send(denial().into_response(false)).await;
        assert_eq!(text, "403 Forbidden\nrequest ID 7\n");
        assert_eq!(headers[CONTENT_LENGTH], text.len().to_string());
        assert!(!headers.contains_key(REASON) && headers[REQUEST_ID] == "7");
        let (headers, _) = send(denial().into_response(true)).await;
        assert_eq!(headers[grpc::STATUS], "7");
        assert_eq!(headers[grpc::MESSAGE], "request ID 7");
    }

    #[tokio::test]
    async fn bodies_of_applications_and_providers_are_kept() {
        let head = exchange::new_response_head(StatusCode::INTERNAL_SERVER_ERROR);
        assert_eq!(send((head, "out of stock".to_owned())).await.1, "out of stock");
        let page = "<p>Log in".to_owned();
        let denial = DenialResponse::denied_by_provider(&"", StatusCode::UNAUTHORIZED, HeaderMap::new(), page);
        let (mut head, text) = denial.into_response(false);
        head.extensions
            .insert(ProviderBody(Some(HeaderValue::from_static("text/html"))));
        let (headers, text) = send((head, text)).await;
        assert_eq!(
            (headers[CONTENT_TYPE].to_str().unwrap(), &*text),
            ("text/html", "<p>Log in")
        );
    }

    #[tokio::test]
    async fn no_content_response_has_no_length() {
        let mut head = exchange::new_response_head(StatusCode::NO_CONTENT);
        head.headers.insert(CONTENT_LENGTH, HeaderValue::from_static("5"));
        assert!(!send((head, String::new())).await.0.contains_key(CONTENT_LENGTH));
    }
}
