//! Where a request stands in a trace, as its headers say: W3C's `traceparent`, or Zipkin's B3 in one header or in several. What came is
//! written on in the same form. Pure.

use http::{HeaderMap, HeaderName, HeaderValue};

const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const B3: HeaderName = HeaderName::from_static("b3");
const B3_TRACE: HeaderName = HeaderName::from_static("x-b3-traceid");
const B3_SPAN: HeaderName = HeaderName::from_static("x-b3-spanid");
const B3_PARENT: HeaderName = HeaderName::from_static("x-b3-parentspanid");
const B3_SAMPLED: HeaderName = HeaderName::from_static("x-b3-sampled");
const B3_FLAGS: HeaderName = HeaderName::from_static("x-b3-flags");

fn text(headers: &HeaderMap, name: HeaderName) -> Option<&str> {
    headers.get(name)?.to_str().ok()
}

/// All that is written are digits and dashes.
fn set(headers: &mut HeaderMap, name: HeaderName, text: String) {
    if let Ok(value) = HeaderValue::try_from(text) {
        headers.insert(name, value);
    }
}

/// Whose work the request is a part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Context {
    pub(super) trace: u128,
    pub(super) span: u64,
    /// None = whoever reads it decides.
    pub(super) is_sampled: Option<bool>,
}

fn hex<const N: usize>(text: &str) -> Option<u128> {
    let is_plain = text.len() == N && text.bytes().all(|byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f'));
    let number = u128::from_str_radix(text, 16).ok().filter(|_| is_plain)?;
    (number != 0).then_some(number)
}

fn span(text: &str) -> Option<u64> {
    u64::try_from(hex::<16>(text)?).ok()
}

/// B3 has ids of 16 and of 32 digits, in any case.
fn b3_trace(text: &str) -> Option<u128> {
    let text = text.to_ascii_lowercase();
    hex::<32>(&text).or_else(|| hex::<16>(&text))
}

fn traceparent(text: &str) -> Option<Context> {
    // Of a later version the beginning means the same.
    let mut parts = text.get(..55)?.split('-');
    let (version, trace, parent, flags) = (parts.next()?, parts.next()?, parts.next()?, parts.next()?);
    let is_known =
        version == "00" && text.len() == 55 || version != "00" && version != "ff" && hex::<2>(version).is_some();
    let flags = u8::from_str_radix(flags, 16).ok().filter(|_| flags.len() == 2)?;
    is_known.then_some(Context {
        trace: hex::<32>(trace)?,
        span: span(parent)?,
        is_sampled: Some(flags & 1 == 1),
    })
}

fn state(text: &str) -> Option<bool> {
    match text {
        "1" | "d" | "true" => Some(true),
        "0" | "false" => Some(false),
        _ => None,
    }
}

fn b3(text: &str) -> Option<Context> {
    let mut parts = text.split('-');
    Some(Context {
        trace: b3_trace(parts.next()?)?,
        span: span(&parts.next()?.to_ascii_lowercase())?,
        is_sampled: parts.next().and_then(state),
    })
}

impl Context {
    /// Whether a header is about a trace.
    pub(super) fn is_in(name: &str) -> bool {
        matches!(name, "traceparent" | "b3") || name.starts_with("x-b3-")
    }

    /// What a request's headers say; none when they say nothing that makes sense.
    pub(super) fn read(headers: &HeaderMap) -> Option<Self> {
        let text = |name| text(headers, name);
        if let Some(context) = text(TRACEPARENT).and_then(traceparent) {
            return Some(context);
        }
        if let Some(context) = text(B3).and_then(b3) {
            return Some(context);
        }
        let is_debug = text(B3_FLAGS) == Some("1");
        Some(Self {
            trace: b3_trace(text(B3_TRACE)?)?,
            span: span(&text(B3_SPAN)?.to_ascii_lowercase())?,
            is_sampled: is_debug.then_some(true).or_else(|| text(B3_SAMPLED).and_then(state)),
        })
    }

    /// Whether a caller without a trace of its own has decided all the same.
    pub(super) fn decision(headers: &HeaderMap) -> Option<bool> {
        let text = |name| text(headers, name);
        text(B3).or(text(B3_SAMPLED)).and_then(state)
    }

    /// Makes this the parent of whoever reads the headers next: in each form that came, in W3C's where none did.
    pub(super) fn write(self, headers: &mut HeaderMap) {
        let Self { trace, span, .. } = self;
        let sampled = u8::from(self.is_sampled == Some(true));
        let (in_one, in_many) = (headers.contains_key(B3), headers.contains_key(B3_TRACE));
        if in_one {
            set(headers, B3, format!("{trace:032x}-{span:016x}-{sampled}"));
        }
        if in_many {
            set(headers, B3_TRACE, format!("{trace:032x}"));
            set(headers, B3_SPAN, format!("{span:016x}"));
            set(headers, B3_SAMPLED, sampled.to_string());
            headers.remove(B3_PARENT);
            headers.remove(B3_FLAGS);
        }
        if !in_one && !in_many || headers.contains_key(TRACEPARENT) {
            set(
                headers,
                TRACEPARENT,
                format!("00-{trace:032x}-{span:016x}-{sampled:02x}"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

    fn headers(pairs: &[(&'static str, &str)]) -> HeaderMap {
        let pairs = pairs.iter();
        pairs
            .map(|(name, value)| (HeaderName::from_static(name), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn each_form_is_read_and_answered_in_kind() {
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
            let mut map = headers(form);
            let context = Context::read(&map).expect("read");
            assert_eq!(
                format!("{:032x} {:016x}", context.trace, context.span),
                format!("{TRACE} 00f067aa0ba902b7")
            );
            assert_eq!(context.is_sampled, Some(true));
            let next = Context { span: 7, ..context };
            next.write(&mut map);
            assert_eq!(Context::read(&map), Some(next), "{form:?}");
            let (before, now) = (form.iter().map(|(name, _)| *name), &map);
            assert!(
                before
                    .filter(|name| *name != "x-b3-parentspanid")
                    .all(|name| now.contains_key(name))
            );
            assert!(now.len() <= form.len(), "no other form is added: {now:?}");
        }
        let mut none = HeaderMap::new();
        Context {
            trace: 1,
            span: 2,
            is_sampled: Some(true),
        }
        .write(&mut none);
        assert_eq!(none["traceparent"], format!("00-{:032x}-{:016x}-01", 1, 2));
    }

    #[test]
    fn what_makes_no_sense_is_ignored() {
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
            assert_eq!(Context::read(&headers(&[("traceparent", text)])), None, "{text}");
        }
        let later = format!("01-{TRACE}-00f067aa0ba902b7-03-more");
        assert!(
            Context::read(&headers(&[("traceparent", &later)])).is_some(),
            "a later version"
        );
        let refused = headers(&[("b3", "0")]);
        assert_eq!(
            (Context::read(&refused), Context::decision(&refused)),
            (None, Some(false))
        );
    }
}
