//! Keeps what the `http` types lose of an HTTP/1 message: the case and order of header names, the reason phrase and the
//! unescaped request target. Routing and policies never read it. It affects only how a message is spelled, never
//! which headers it has.

use std::{
    cell::RefCell,
    collections::{HashMap, VecDeque},
};

use bytes::Bytes;
use http::{Extensions, HeaderMap, request};

use super::headers::HEADERS_MAX;

/// Follows each name in [`HeaderNames`]. A name cannot contain it.
const NAME_END: u8 = b':';
/// Up to this many headers are ordered on the stack, by linear search.
const INLINE_HEADERS_MAX: usize = 40;
/// Limits on what each thread keeps for reuse: the number of heads, and the name buffer of each.
const SPARE_HEADS_MAX: usize = 512;
const SPARE_NAME_BYTES_MAX: usize = 1024;

thread_local! {
    /// Extensions that hold only an empty [`OriginalHead`]. Creating one takes four allocations.
    static SPARE: RefCell<Vec<Extensions>> = const { RefCell::new(Vec::new()) };
}

/// The header names of an HTTP/1 message as its sender wrote them, in order.
#[derive(Clone, Debug, Default)]
pub(crate) struct HeaderNames(Vec<u8>);

impl HeaderNames {
    pub(crate) fn push(&mut self, name: &[u8]) {
        self.0.extend_from_slice(name);
        self.0.push(NAME_END);
    }

    /// The form that is sent to another proxy.
    pub(crate) fn as_encoded(&self) -> &[u8] {
        &self.0
    }

    /// Takes the names that another proxy sent. They need no validation, because a name is only ever written in place
    /// of one that equals it ignoring case.
    pub(crate) fn set_encoded(&mut self, encoded: &[u8]) {
        self.0.clear();
        self.0.extend_from_slice(encoded);
    }

    fn iter(&self) -> impl Iterator<Item = &[u8]> {
        let names = self.0.split(|byte| *byte == NAME_END).take(HEADERS_MAX);
        names.filter(|name| !name.is_empty())
    }

    pub(crate) fn contains(&self, name: &str) -> bool {
        self.iter().any(|other| other.eq_ignore_ascii_case(name.as_bytes()))
    }

    /// Calls `emit` once for each of `headers`, whose names are in lower case: first for those that the sender wrote,
    /// in its order and spelling, then for those that were added. Values of one name keep their order.
    pub(crate) fn restore<'a, V: Copy>(
        &self,
        mut headers: impl Iterator<Item = (&'a str, V)>,
        mut emit: impl FnMut(&[u8], V),
    ) {
        let mut inline = [None; INLINE_HEADERS_MAX];
        let mut count = 0;
        for (slot, header) in inline.iter_mut().zip(&mut headers) {
            *slot = Some(header);
            count += 1;
        }
        if count == INLINE_HEADERS_MAX {
            return self.restore_many(inline.into_iter().chain(headers.map(Some)).collect(), emit);
        }
        let inline = &mut inline[..count];
        for spelling in self.iter() {
            let is_match = |(name, _): &mut (&str, V)| name.as_bytes().eq_ignore_ascii_case(spelling);
            if let Some((_, value)) = inline.iter_mut().find_map(|slot| slot.take_if(is_match)) {
                emit(spelling, value);
            }
        }
        for (name, value) in inline.iter().flatten() {
            emit(name.as_bytes(), *value);
        }
    }

    /// Like [`Self::restore`], in linear time.
    fn restore_many<V>(&self, mut headers: Vec<Option<(&str, V)>>, mut emit: impl FnMut(&[u8], V)) {
        let mut positions = HashMap::<&[u8], VecDeque<usize>>::new();
        for (at, &(name, _)) in headers.iter().flatten().enumerate() {
            positions.entry(name.as_bytes()).or_default().push_back(at);
        }
        for spelling in self.iter() {
            let remaining = positions.get_mut(spelling.to_ascii_lowercase().as_slice());
            if let Some((_, value)) = remaining.and_then(|remaining| headers[remaining.pop_front()?].take()) {
                emit(spelling, value);
            }
        }
        for (name, value) in headers.into_iter().flatten() {
            emit(name.as_bytes(), value);
        }
    }
}

/// How the sender wrote a request or response head. An extension of every head that was first received as HTTP/1.
#[derive(Clone, Debug, Default)]
pub(crate) struct OriginalHead {
    pub(crate) names: HeaderNames,
    /// A response's reason phrase, unless it is the standard one. Has no control characters except tabs.
    pub(crate) reason: Option<Bytes>,
    /// A request's path and query, if they had to be escaped for the URI.
    pub(crate) target: Option<Bytes>,
}

impl OriginalHead {
    /// Returns the `OriginalHead` of a head, adding an empty one if needed.
    pub(crate) fn attach(extensions: &mut Extensions) -> &mut Self {
        if extensions.is_empty()
            && let Some(spare) = SPARE.with_borrow_mut(Vec::pop)
        {
            *extensions = spare;
        }
        extensions.get_or_insert_default()
    }

    /// Takes the extensions of a head that is no longer needed, so that the next [`Self::attach`] does not allocate.
    pub(crate) fn recycle(extensions: &mut Extensions) {
        if extensions.len() == 1
            && let Some(original) = extensions.get_mut::<Self>()
            && original.names.0.capacity() <= SPARE_NAME_BYTES_MAX
        {
            original.names.0.clear();
            (original.reason, original.target) = (None, None);
            // Fails only while the thread exits.
            let _ = SPARE.try_with(|spare| {
                let mut spare = spare.borrow_mut();
                if spare.len() < SPARE_HEADS_MAX {
                    spare.push(std::mem::take(extensions));
                }
            });
        }
    }
}

/// Copies a request head for HTTP/2, which has lower-case names but keeps their order.
pub(crate) fn clone_for_http2(head: &request::Parts) -> request::Parts {
    let Some(original) = head.extensions.get::<OriginalHead>() else {
        return head.clone();
    };
    let (mut copy, ()) = http::Request::new(()).into_parts();
    (copy.method, copy.uri, copy.version) = (head.method.clone(), head.uri.clone(), head.version);
    copy.headers = HeaderMap::with_capacity(head.headers.keys_len());
    let headers = head.headers.iter().map(|header| (header.0.as_str(), header));
    original.names.restore(headers, |_, (name, value)| {
        copy.headers.append(name, value.clone());
    });
    copy
}

#[cfg(test)]
mod tests {
    use super::*;

    fn restore_to_lines(encoded: &str, headers: &[(&str, usize)]) -> Vec<String> {
        let (mut names, mut lines) = (HeaderNames::default(), Vec::new());
        names.set_encoded(encoded.as_bytes());
        names.restore(headers.iter().copied(), |name, value| {
            lines.push(format!("{}={value}", name.escape_ascii()));
        });
        lines
    }

    #[test]
    fn every_header_is_written_once_whatever_the_count() {
        for added in [0, 1, INLINE_HEADERS_MAX - 4, INLINE_HEADERS_MAX - 3, 500] {
            let mut headers = vec![("b", 1), ("a", 2), ("a", 3)];
            headers.extend((0..added).map(|value| ("added", value)));
            let mut expected = ["A=2", "B=1", "a=3"].map(str::to_owned).to_vec();
            expected.extend((0..added).map(|value| format!("added={value}")));
            assert_eq!(restore_to_lines("A:Removed:B:a:A:", &headers), expected, "{added}");
        }
    }

    #[test]
    fn names_from_a_peer_cannot_add_or_rename_headers() {
        let lines = restore_to_lines("a\r\nb::Content-Length:A :", &[("a", 1)]);
        assert_eq!(lines, ["a=1"]);
    }

    #[test]
    fn recycled_head_is_reused_and_empty() {
        let (mut first, mut second) = (Extensions::new(), Extensions::new());
        let original = OriginalHead::attach(&mut first);
        original.names.push(b"SOAPAction");
        (original.reason, original.target) = (Some("Fine".into()), Some("/<".into()));
        OriginalHead::recycle(&mut first);
        let reused = OriginalHead::attach(&mut second);
        assert!(reused.names.0.is_empty() && reused.names.0.capacity() > 0);
        assert_eq!((&reused.reason, &reused.target), (&None, &None));
    }
}
