//! Decides where a redirect leads, and whether keys may be fetched from there. Deterministic, no I/O.

use http::Uri;

use super::FetchError;
use crate::net::http_client::{is_https, resolve_reference};

/// Returns the target of a redirect from `base`. It must be an HTTP URL, and HTTPS if `base` is.
pub(super) fn resolve_redirect(base: &Uri, location: &str) -> Result<Uri, FetchError> {
    let target = resolve_reference(base, location).ok_or(FetchError::InvalidRedirect)?;
    if is_https(base) && !is_https(&target) {
        return Err(FetchError::InsecureRedirect(target.to_string()));
    }
    Ok(target)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "https://a.example:8443/realm/keys?v=1";

    fn resolve(base: &str, location: &str) -> Result<String, FetchError> {
        resolve_redirect(&base.parse().unwrap(), location).map(|target| target.to_string())
    }

    #[test]
    fn relative_locations_are_resolved() {
        for (location, target) in [
            ("https://b.example", "https://b.example/"),
            ("//b.example/k", "https://b.example/k"),
            ("/k?from=http://b#top", "https://a.example:8443/k?from=http://b"),
            ("keys/", "https://a.example:8443/realm/keys/"),
            ("../../b/./k:1", "https://a.example:8443/b/k:1"),
            ("b/..", "https://a.example:8443/realm/"),
            ("?v=2", "https://a.example:8443/realm/keys?v=2"),
            ("", BASE),
        ] {
            assert_eq!(resolve(BASE, location).unwrap(), target, "{location}");
        }
    }

    #[test]
    fn redirect_never_leaves_https() {
        for location in ["http://a.example:8443/keys", "HTTP://b.example/"] {
            let result = resolve(BASE, location);
            assert!(matches!(result, Err(FetchError::InsecureRedirect(_))), "{result:?}");
        }
        for location in ["http://b.example/", "https://b.example/"] {
            assert_eq!(resolve("http://a.example", location).unwrap(), location);
        }
    }

    #[test]
    fn only_http_urls_without_credentials_are_followed() {
        for location in [
            "ftp://b.example/k",
            "file:///k",
            "b.example:80",
            "//a.example@b.example/",
            "/a b",
        ] {
            let result = resolve("http://a.example/", location);
            assert!(
                matches!(result, Err(FetchError::InvalidRedirect)),
                "{location}: {result:?}"
            );
        }
    }
}
