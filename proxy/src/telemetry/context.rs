//! Trace context propagation with W3C `traceparent` or Zipkin B3 (single or multiple headers). The context is forwarded
//! in the format in which it arrived. Deterministic, no I/O.

use http::{HeaderMap, HeaderName, HeaderValue};

use crate::http::headers::{TRACEPARENT, get_header_str};

const B3: HeaderName = HeaderName::from_static("b3");
const B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
const B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
const B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

/// Sets a header. The values are only hex digits and dashes, so they are always valid.
fn set_header(headers: &mut HeaderMap, name: HeaderName, text: String) {
    if let Ok(value) = HeaderValue::try_from(text) {
        headers.insert(name, value);
    }
}

/// The trace and parent span that a request belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct TraceContext {
    pub(super) trace: u128,
    pub(super) span: u64,
    /// `None` leaves the sampling decision to the receiver.
    pub(crate) is_sampled: Option<bool>,
}

fn parse_hex_id<const N: usize>(text: &str) -> Option<u128> {
    let is_plain = text.len() == N && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let number = u128::from_str_radix(text, 16).ok().filter(|_| is_plain)?;
    (number != 0).then_some(number)
}

fn parse_span_id(text: &str) -> Option<u64> {
    u64::try_from(parse_hex_id::<16>(text)?).ok()
}

/// Parses a B3 trace ID: 16 or 32 hex digits, case-insensitive.
fn parse_b3_trace_id(text: &str) -> Option<u128> {
    let text = text.to_ascii_lowercase();
    parse_hex_id::<32>(&text).or_else(|| parse_hex_id::<16>(&text))
}

fn parse_traceparent(text: &str) -> Option<TraceContext> {
    // Only the first 55 characters are parsed, since later `traceparent` versions may append fields.
    let mut parts = text.get(..55)?.split('-');
    let (version, trace, parent, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let is_known = version == "00" && text.len() == 55
        || version != "00" && version != "ff" && parse_hex_id::<2>(version).is_some();
    let flags = u8::from_str_radix(flags, 16).ok().filter(|_| flags.len() == 2)?;
    is_known.then_some(TraceContext {
        trace: parse_hex_id::<32>(trace)?,
        span: parse_span_id(parent)?,
        is_sampled: Some(flags & 1 == 1),
    })
}

fn parse_sampling_state(text: &str) -> Option<bool> {
    match text {
        "1" | "d" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

fn parse_b3(text: &str) -> Option<TraceContext> {
    let mut parts = text.split('-');
    Some(TraceContext {
        trace: parse_b3_trace_id(parts.next()?)?,
        span: parse_span_id(&parts.next()?.to_ascii_lowercase())?,
        is_sampled: parts.next().and_then(parse_sampling_state),
    })
}

impl TraceContext {
    /// Whether `name` is a trace context header.
    pub(super) fn is_trace_header(name: &str) -> bool {
        matches!(name, "traceparent" | "b3") || name.starts_with("x-b3-")
    }

    /// Extracts the context from request headers. Returns `None` if it is missing or malformed.
    pub(crate) fn extract(headers: &HeaderMap) -> Option<Self> {
        let text = |name| get_header_str(headers, name);
        let single = text(TRACEPARENT).and_then(parse_traceparent);
        if let Some(context) = single.or_else(|| parse_b3(text(B3)?)) {
            return Some(context);
        }
        let is_sampled = || text(B3_SAMPLED).and_then(parse_sampling_state);
        let is_debug = text(B3_FLAGS) == Some("1");
        Some(Self {
            trace: parse_b3_trace_id(text(B3_TRACE)?)?,
            span: parse_span_id(&text(B3_SPAN)?.to_ascii_lowercase())?,
            is_sampled: if is_debug { Some(true) } else { is_sampled() },
        })
    }

    /// Returns a B3 sampling decision that was sent without a trace ID.
    pub(super) fn sampling_decision(headers: &HeaderMap) -> Option<bool> {
        let text = |name| get_header_str(headers, name);
        text(B3).or(text(B3_SAMPLED)).and_then(parse_sampling_state)
    }

    /// Starts propagation for a Zipkin collector in a request without a context. Applications that report to Zipkin
    /// usually forward only B3 headers, so `traceparent` alone would break the trace.
    pub(super) fn inject_b3_if_absent(self, headers: &mut HeaderMap) {
        if [TRACEPARENT, B3, B3_TRACE]
            .iter()
            .all(|name| !headers.contains_key(name))
        {
            self.inject(headers);
            set_header(headers, B3_TRACE, format!("{:032x}", self.trace));
        }
    }

    /// Writes this context to the headers, in every format already present, or as `traceparent` if there is none.
    pub(crate) fn inject(self, headers: &mut HeaderMap) {
        let Self { trace, span, .. } = self;
        let sampled = u8::from(self.is_sampled == Some(true));
        let (in_one, in_many) = (headers.contains_key(B3), headers.contains_key(B3_TRACE));
        if in_one {
            set_header(headers, B3, format!("{trace:032x}-{span:016x}-{sampled}"));
        }
        if in_many {
            set_header(headers, B3_TRACE, format!("{trace:032x}"));
            set_header(headers, B3_SPAN, format!("{span:016x}"));
            set_header(headers, B3_SAMPLED, sampled.to_string());
            headers.remove(B3_PARENT);
            headers.remove(B3_FLAGS);
        }
        if !in_one && !in_many || headers.contains_key(TRACEPARENT) {
            let value = format!("00-{trace:032x}-{span:016x}-{sampled:02x}");
            set_header(headers, TRACEPARENT, value);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    fn build_header_map(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pairs = pairs.iter();
        pairs
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn context_is_propagated_in_its_original_format() {
        let w3c = format!("00-{TRACE}-00f067aa0ba902b7-01");
        let one = format!("{TRACE}-00f067aa0ba902b7-1-05e3ac9a4f6e3b90");
        let forms: [&[(&str, &str)]; 3] = [
            &[("traceparent", &w3c)],
            &[("b3", &one)],
            &[
                ("x-b3-traceid", TRACE),
                ("x-b3-spanid", "00f067aa0ba902b7"),
                ("x-b3-parentspanid", "05e3ac9a4f6e3b90"),
                ("x-b3-sampled", "1"),
            ],
        ];
        for form in forms {
            let mut map = build_header_map(form);
            let context = TraceContext::extract(&map).expect("read");
            assert_eq!(
                format!("{:032x} {:016x}", context.trace, context.span),
                format!("{TRACE} 00f067aa0ba902b7")
            );
            assert_eq!(context.is_sampled, Some(true));
            let next = TraceContext { span: 7, ..context };
            next.inject(&mut map);
            assert_eq!(TraceContext::extract(&map), Some(next), "{form:?}");
            let (before, now) = (form.iter().map(|(name, _)| *name), &map);
            assert!(
                before
                    .filter(|name| *name != "x-b3-parentspanid")
                    .all(|name| now.contains_key(name))
            );
            assert!(now.len() <= form.len(), "no other form is added: {now:?}");
        }
        let mut none = HeaderMap::new();
        TraceContext {
            trace: 1,
            span: 2,
            is_sampled: Some(true),
        }
        .inject(&mut none);
        assert_eq!(none["traceparent"], format!("00-{:032x}-{:016x}-01", 1, 2));
    }

    #[test]
    fn b3_headers_are_added_only_to_a_request_without_a_context() {
        let context = TraceContext {
            trace: 1,
            span: 2,
            is_sampled: Some(true),
        };
        let w3c = format!("00-{TRACE}-00f067aa0ba902b7-01");
        for (mut headers, has_b3) in [
            (HeaderMap::new(), true),
            (build_header_map(&[("traceparent", &w3c)]), false),
        ] {
            context.inject_b3_if_absent(&mut headers);
            context.inject(&mut headers);
            assert!(headers.remove(TRACEPARENT).is_some());
            assert_eq!(TraceContext::extract(&headers), has_b3.then_some(context));
        }
    }

    #[test]
    fn malformed_trace_headers_are_ignored() {
        let zero = "0".repeat(32);
        for text in [
            "",
            "00",
            &format!("00-{zero}-00f067aa0ba902b7-01"),
            &format!("00-{TRACE}-0000000000000000-01"),
            &format!("ff-{TRACE}-00f067aa0ba902b7-01"),
            &format!("00-{}-00f067aa0ba902b7-01", TRACE.to_uppercase()),
            &format!("00-{TRACE}-00f067aa0ba902b7-01-more"),
            &format!("00-{TRACE}+00f067aa0ba902b7-01"),
        ] {
            assert_eq!(
                TraceContext::extract(&build_header_map(&[("traceparent", text)])),
                None,
                "{text}"
            );
        }
        let later = format!("01-{TRACE}-00f067aa0ba902b7-03-more");
        assert!(
            TraceContext::extract(&build_header_map(&[("traceparent", &later)])).is_some(),
            "a later version"
        );
        let refused = build_header_map(&[("b3", "0")]);
        assert_eq!(
            (
                TraceContext::extract(&refused),
                TraceContext::sampling_decision(&refused)
            ),
            (None, Some(false))
        );
    }
}
