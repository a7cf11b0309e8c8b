//! Tests that a parsed message is written again as it was sent, and of what the parser accepts.

use std::future::poll_fn;

use bytes::BytesMut;
use http::Version;

use super::{
    BodyFraming, HEADERS_MAX, Http1ParseError, Http1Reader, Http1ResponseFuture, Http1Writer,
    head::{parse_request, parse_response},
    writer::{Http1RequestInfo, ResponseFraming},
};
use crate::http::{
    body::{BodyError, BodyTransfer, ReadBody, WriteBody},
    exchange::{PendingResponse, UpstreamResponseHead},
};

async fn finish_message(mut body: impl ReadBody, mut writer: Http1Writer<Vec<u8>>) -> String {
    let mut transfer = BodyTransfer::for_body(&body);
    assert!(poll_fn(|cx| transfer.poll(&mut body, &mut writer, cx)).await.is_ok());
    poll_fn(|cx| writer.poll_flush(cx)).await.unwrap();
    writer.into_io().escape_ascii().to_string()
}

async fn assert_request_becomes(sent: &[u8], expected: &[u8]) {
    let (mut reader, mut writer) = (Http1Reader::new(sent), Http1Writer::new(Vec::new()));
    let head = poll_fn(|cx| reader.poll_request(cx)).await.unwrap().unwrap();
    writer.write_request_head(&head.parts, head.framing.is_complete(), None);
    let written = finish_message(reader.body(head.framing), writer).await;
    assert_eq!(written, expected.escape_ascii().to_string());
}

async fn assert_response_becomes(sent: &[u8], expected: &[u8]) {
    let (mut reader, mut writer) = (Http1Reader::new(sent), Http1Writer::new(Vec::new()));
    let mut response = Http1ResponseFuture::new(&mut reader, false);
    let UpstreamResponseHead::Final(head, body) = poll_fn(|cx| response.poll_head(cx)).await.unwrap() else {
        panic!("not a final response");
    };
    let request = Http1RequestInfo {
        version: Version::HTTP_11,
        method_is_head: false,
        keep_alive: true,
    };
    writer.write_response_head(
        &head,
        ResponseFraming::for_response(&head, body.is_end_stream(), &request),
    );
    assert_eq!(finish_message(body, writer).await, expected.escape_ascii().to_string());
}

fn numbered_headers(count: usize) -> String {
    (0..count)
        .map(|number| format!("X-{}: {number}\r\n", number % 300))
        .collect()
}

#[tokio::test]
async fn requests_are_written_as_they_were_sent() {
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", numbered_headers(HEADERS_MAX));
    for sent in [
        &b"POST / HTTP/1.1\r\nA: 1\r\nContent-Length: 2\r\nSOAPAction: \r\nHOST: h\r\na: \xe9\r\n\r\nab"[..],
        b"POST / HTTP/1.1\r\nHost: h\r\n\r\n",
        b"GET / HTTP/1.1\r\nCookie: a=1\r\nProxy-Authorization: x\r\nCookie: b=2\r\n\r\n",
        b"M-SEARCH /|{}[]^\"<>`\xc3\xa9\xe9?|{}[]^\"<>`\xc3\xa9\xe9 HTTP/1.1\r\n\r\n",
        b"PUT / HTTP/1.1\r\nTransfer-Encoding: chunked\r\nA: b\r\n\r\n1\r\na\r\n0\r\nX-B: 1\r\nX-A: 2\r\nx-b: 3\r\n\r\n",
        many.as_bytes(),
    ] {
        assert_request_becomes(sent, sent).await;
    }
}

#[tokio::test]
async fn unambiguous_request_framing_is_normalized() {
    let padded = format!(
        "Transfer-Encoding: chunked\r\n\r\n{:020};a={}\r\na\r\n0\r\n\r\n",
        1,
        "b".repeat(2_000)
    );
    for (sent, expected) in [
        (
            "Content-Length: 1\r\ncontent-length: 1, 1\r\n\r\na",
            "Content-Length: 1\r\n\r\na",
        ),
        (&padded, "Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n"),
    ] {
        let [sent, expected] = [sent, expected].map(|rest| format!("POST / HTTP/1.1\r\n{rest}"));
        assert_request_becomes(sent.as_bytes(), expected.as_bytes()).await;
    }
}

#[test]
fn proxy_credentials_are_not_forwarded() {
    let mut bytes = BytesMut::from("GET http://h/ HTTP/1.1\r\nProxy-Authorization: x\r\n\r\n");
    assert!(parse_request(&mut bytes).unwrap().unwrap().parts.headers.is_empty());
}

#[test]
fn requests_that_parsers_could_frame_differently_are_rejected() {
    for lines in [
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked",
        "Transfer-Encoding: chunked, chunked",
        "Transfer-Encoding: identity",
        "Transfer-Encoding:\r\n chunked",
        "Content-Length : 1",
        "Content-Length: 1,",
        "Content-Length: 1, 1\r\nContent-Length: 2",
    ] {
        let mut bytes = BytesMut::from(format!("POST / HTTP/1.1\r\n{lines}\r\n\r\n").as_str());
        assert_eq!(parse_request(&mut bytes).unwrap_err().status(), 400, "{lines}");
    }
    let many = format!("GET / HTTP/1.1\r\n{}\r\n", numbered_headers(HEADERS_MAX + 1));
    assert_eq!(parse_request(&mut many.as_str().into()).unwrap_err().status(), 431);
}

#[tokio::test]
async fn responses_are_written_as_they_were_sent() {
    let many = format!("HTTP/1.1 204 No Content\r\n{}\r\n", numbered_headers(HEADERS_MAX));
    for sent in [
        &b"HTTP/1.1 498 Token expired\r\nSet-Cookie: a\r\nContent-Length: 2\r\nETag: \xe9\r\nset-cookie: b\r\n\r\nab"[..],
        b"HTTP/1.1 200 Tr\xe8s bien \r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 204 \r\nContent-Length: 0\r\n\r\n",
        b"HTTP/1.1 304 Not Modified\r\nContent-Length: 10\r\nProxy-Authenticate: x\r\n\r\n",
        b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\nX-Sum: 1\r\n\r\n",
        many.as_bytes(),
    ] {
        assert_response_becomes(sent, sent).await;
    }
}

#[tokio::test]
async fn irregular_responses_are_normalized() {
    let chunked = "1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n";
    for (sent, expected) in [
        (
            "1.1 200 OK\r\nTransfer-Encoding: chunked\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
            chunked,
        ),
        (
            "1.1 200 OK\r\nTransfer-Encoding : Chunked, chunked\r\nContent-Length: 9\r\n\r\n1;x\r\na\r\n0\r\n\r\n",
            chunked,
        ),
        ("1.1 200 OK\r\nTransfer-Encoding: identity\r\n\r\na", chunked),
        (
            "1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nA : b\r\n c\r\n\r\n",
            "1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n0\r\nA: b c\r\n\r\n",
        ),
        (
            "1.1 200\nA: b \r\n\t c\r\n d\r\nB:\r\n e\nContent-Length : 1, 1\r\nContent-Length: 1\n\na",
            "1.1 200 \r\nA: b c d\r\nB: e\r\nContent-Length: 1\r\n\r\na",
        ),
        (
            "1.0  200 Fine\r\nA:b\r\n\r\na",
            "1.1 200 Fine\r\nA: b\r\ntransfer-encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n",
        ),
    ] {
        assert_response_becomes(format!("HTTP/{sent}").as_bytes(), format!("HTTP/{expected}").as_bytes()).await;
    }
}

#[test]
fn folded_response_parses_only_once_complete() {
    let text = b"HTTP/1.1 200 OK\r\nContent-Length:\r\n 1\r\n\r\n";
    for cut in 0..text.len() {
        assert!(parse_response(&mut text[..cut].into()).unwrap().is_none(), "{cut}");
    }
    let head = parse_response(&mut text[..].into()).unwrap().unwrap();
    assert!(matches!(head.framing, BodyFraming::Length(1)));
}

#[test]
fn response_lines_that_are_not_headers_are_dropped() {
    let parse =
        |lines: &str| parse_response(&mut format!("HTTP/1.1 200 OK\r\n{lines}\r\nA: b\r\n\r\n\0").as_str().into());
    for lines in ["Status 200", "Last Modified: today"] {
        let head = parse(lines).unwrap().unwrap();
        assert_eq!((head.parts.headers.len(), head.keep_alive), (1, false), "{lines}");
    }
    for lines in ["B: \x01", "Status 200\r\nB: \x01", "Content-Length\x0b: 1"] {
        assert!(parse(lines).is_err(), "{lines:?}");
    }
}

#[tokio::test]
async fn connection_is_not_reused_after_a_204_that_announces_a_body() {
    for (length, is_reusable) in [(0, true), (5, false)] {
        let text = format!("HTTP/1.1 204 No Content\r\nContent-Length: {length}\r\n\r\n");
        let mut reader = Http1Reader::new(text.as_bytes());
        let mut response = Http1ResponseFuture::new(&mut reader, false);
        assert!(poll_fn(|cx| response.poll_head(cx)).await.is_ok());
        assert_eq!(response.keep_alive, is_reusable);
    }
}

#[tokio::test]
async fn close_before_a_response_differs_from_close_within_one() {
    let read = async |text: &'static str| {
        let mut reader = Http1Reader::new(text.as_bytes());
        poll_fn(|cx| reader.poll_response(cx)).await.unwrap_err()
    };
    assert!(matches!(read("\r\n").await, BodyError::Closed));
    assert!(matches!(
        read("HTTP/1.1 200").await,
        BodyError::Http1(Http1ParseError::Truncated)
    ));
}
