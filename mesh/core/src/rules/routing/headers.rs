//! The changes that a route rule makes to request and response headers. Deterministic, no I/O.

use http::{HeaderMap, HeaderName, HeaderValue, header::HOST, request, response};

use super::substitution::{COPIED_BYTES_MAX, Exchange, ExchangeInfo, HeaderTemplate};

/// Header changes for a request and its response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderPolicy {
    pub request: HeaderChanges,
    pub response: HeaderChanges,
}

impl HeaderPolicy {
    /// Whether any value has a variable, and so needs an [`ExchangeInfo`].
    #[must_use]
    pub fn has_variables(&self) -> bool {
        !self.request.computed.is_empty() || !self.response.computed.is_empty()
    }
}

/// Changes to one header map. As in Envoy, headers are removed, then variables are read, then headers are overwritten,
/// and then appended.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct HeaderChanges {
    pub remove: Vec<HeaderName>,
    /// Headers to overwrite.
    pub set: Vec<(HeaderName, HeaderValue)>,
    /// Headers to append.
    pub add: Vec<(HeaderName, HeaderValue)>,
    /// Headers whose values have variables.
    pub computed: Vec<(HeaderOperation, HeaderName, HeaderTemplate)>,
}

/// How a header is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderOperation {
    /// Replaces all values of the header.
    Set,
    /// Appends a value.
    Add,
}

/// A computed header, after the index of its list and its operation.
type RenderedHeader<'a> = ((usize, HeaderOperation), &'a HeaderName, HeaderValue);

/// How the header changes of a rule combine with those of its backend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeaderOrder {
    /// As one list that ends with the backend's: a VirtualService rule with one destination.
    Together,
    /// The backend's, then the rule's: a VirtualService rule with several destinations.
    RuleLast,
    /// The backend's last for a request and first for a response: the Gateway API.
    Nested,
}

impl HeaderOrder {
    /// Applies the changes of a rule and its backend to a request.
    #[inline]
    pub fn apply_to_request(self, [rule, backend]: [&HeaderPolicy; 2], head: &mut request::Parts, info: &ExchangeInfo) {
        let (rule, backend) = (&rule.request, &backend.request);
        let steps = match self {
            _ if rule.is_empty() && backend.is_empty() => return,
            Self::Together => return change_request(&[rule, backend], head, info),
            Self::RuleLast => [backend, rule],
            Self::Nested => [rule, backend],
        };
        for changes in steps {
            changes.apply_to_request(head, info);
        }
    }

    /// Applies the changes of a rule and its backend to the response to `request`.
    #[inline]
    pub fn apply_to_response(
        self,
        [rule, backend]: [&HeaderPolicy; 2],
        head: &mut response::Parts,
        request: &request::Parts,
        info: &ExchangeInfo,
    ) {
        let (rule, backend) = (&rule.response, &backend.response);
        match self {
            _ if rule.is_empty() && backend.is_empty() => {}
            Self::Together => change_response(&[rule, backend], head, request, info),
            Self::RuleLast | Self::Nested => {
                backend.apply_to_response(head, request, info);
                rule.apply_to_response(head, request, info);
            }
        }
    }
}

fn change_request(lists: &[&HeaderChanges], request: &mut request::Parts, info: &ExchangeInfo) {
    remove_headers(lists, &mut request.headers);
    let rendered = render_headers(
        lists,
        Exchange {
            request,
            response: None,
            info,
        },
    );
    write_headers(lists, &rendered, &mut request.headers);
}

fn change_response(
    lists: &[&HeaderChanges],
    head: &mut response::Parts,
    request: &request::Parts,
    info: &ExchangeInfo,
) {
    remove_headers(lists, &mut head.headers);
    let rendered = render_headers(
        lists,
        Exchange {
            request,
            response: Some(head),
            info,
        },
    );
    write_headers(lists, &rendered, &mut head.headers);
}

fn remove_headers(lists: &[&HeaderChanges], headers: &mut HeaderMap) {
    for name in lists.iter().flat_map(|changes| &changes.remove) {
        headers.remove(name);
    }
}

/// Allocates only if there are variables.
fn render_headers<'a>(lists: &[&'a HeaderChanges], exchange: Exchange<'_>) -> Vec<RenderedHeader<'a>> {
    let (mut rendered, mut budget) = (Vec::new(), COPIED_BYTES_MAX);
    for (list, changes) in lists.iter().enumerate() {
        for (operation, name, template) in &changes.computed {
            let value = template.render(exchange, &mut budget);
            rendered.extend(value.map(|value| ((list, *operation), name, value)));
        }
    }
    rendered
}

fn write_headers(lists: &[&HeaderChanges], rendered: &[RenderedHeader<'_>], headers: &mut HeaderMap) {
    for operation in [HeaderOperation::Set, HeaderOperation::Add] {
        for (list, changes) in lists.iter().enumerate() {
            let literal = if operation == HeaderOperation::Set {
                &changes.set
            } else {
                &changes.add
            };
            let computed = rendered.iter().filter(|(origin, ..)| *origin == (list, operation));
            let computed = computed.map(|(_, name, value)| (*name, value));
            for (name, value) in literal.iter().map(|(name, value)| (name, value)).chain(computed) {
                match operation {
                    HeaderOperation::Set => _ = headers.insert(name, value.clone()),
                    HeaderOperation::Add => _ = headers.append(name, value.clone()),
                }
            }
        }
    }
}

impl HeaderChanges {
    /// Changes the headers of a request.
    pub fn apply_to_request(&self, request: &mut request::Parts, info: &ExchangeInfo) {
        change_request(&[self], request, info);
    }

    /// Changes the headers of the response to `request`.
    pub fn apply_to_response(&self, response: &mut response::Parts, request: &request::Parts, info: &ExchangeInfo) {
        change_response(&[self], response, request, info);
    }

    /// Makes the changes that have no variables.
    pub(crate) fn apply_literals(&self, headers: &mut HeaderMap) {
        remove_headers(&[self], headers);
        write_headers(&[self], &[], headers);
    }

    /// Removes and returns the values set for `Host`, which must be applied as the request's authority.
    pub(in crate::rules) fn take_host_header_values(&mut self) -> Vec<HeaderValue> {
        let mut hosts = Vec::new();
        for list in [&mut self.set, &mut self.add] {
            hosts.extend(list.extract_if(.., |(name, _)| *name == HOST).map(|(_, host)| host));
        }
        hosts
    }

    /// Whether no header is changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.remove.is_empty() && self.set.is_empty() && self.add.is_empty() && self.computed.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use http::{Request, Response};

    use super::*;

    #[test]
    fn order_decides_whether_the_rule_or_the_backend_wins() {
        let setting = |value: &'static str| {
            let changes = HeaderChanges {
                set: vec![(HeaderName::from_static("x"), HeaderValue::from_static(value))],
                ..HeaderChanges::default()
            };
            HeaderPolicy {
                request: changes.clone(),
                response: changes,
            }
        };
        let (rule, backend) = (setting("rule"), setting("backend"));
        for (order, expected) in [
            (HeaderOrder::Together, ["backend", "backend"]),
            (HeaderOrder::RuleLast, ["rule", "rule"]),
            (HeaderOrder::Nested, ["backend", "rule"]),
        ] {
            let (mut request, mut response) = (Request::new(()).into_parts().0, Response::new(()).into_parts().0);
            order.apply_to_request([&rule, &backend], &mut request, &ExchangeInfo::UNKNOWN);
            order.apply_to_response([&rule, &backend], &mut response, &request, &ExchangeInfo::UNKNOWN);
            assert_eq!([&request.headers["x"], &response.headers["x"]], expected, "{order:?}");
        }
    }
}
