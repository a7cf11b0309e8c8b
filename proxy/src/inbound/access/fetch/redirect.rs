//! Decides where a redirect leads, and whether keys may be fetched from there. Deterministic, no I/O.

use http::Uri;

use super::FetchError;
use crate::client::is_https;

/// Returns the target of a redirect from `base`. It must be an HTTP URL, and HTTPS if `base` is.
pub(super) fn resolve_redirect(base: &Uri, location: &str) -> Result<Uri, FetchError> {
    let target = resolve_reference(base, location).ok_or(FetchError::InvalidRedirect)?;
    if is_https(base) && !is_https(&target) {
        return Err(FetchError::InsecureRedirect(target.to_string()));
    }
    Ok(target)
}

/// Resolves a URL that may be relative (RFC 3986, 5.2).
fn resolve_reference(base: &Uri, reference: &str) -> Option<Uri> {
    let reference = reference.split('#').next()?;
    let (scheme, authority, path) = (base.scheme_str()?, base.authority()?, base.path());
    let absolute = if reference.split(['/', '?']).next()?.contains(':') {
        reference.to_owned()
    } else if reference.starts_with("//") {
        format!("{scheme}:{reference}")
    } else if reference.starts_with('/') {
        format!("{scheme}://{authority}{reference}")
    } else if reference.starts_with('?') {
        format!("{scheme}://{authority}{path}{reference}")
    } else if reference.is_empty() {
        base.to_string()
    } else {
        format!("{scheme}://{authority}{}/{reference}", path.rsplit_once('/')?.0)
    };
    let uri: Uri = absolute.parse().ok()?;
    let scheme = uri.scheme_str().filter(|scheme| matches!(*scheme, "http" | "https"))?;
    // Credentials in a URL can disguise its host (RFC 9110, 4.2.4).
    let authority = uri.authority().filter(|authority| !authority.as_str().contains('@'))?;
    let path = remove_dot_segments(uri.path());
    let query = uri.query().map(|query| format!("?{query}")).unwrap_or_default();
    format!("{scheme}://{authority}{path}{query}").parse().ok()
}

fn remove_dot_segments(path: &str) -> String {
    let mut kept = Vec::new();
    for segment in path.split('/').skip(1) {
        match segment {
            "." => {}
            ".." => kept.truncate(kept.len().saturating_sub(1)),
            name => kept.push(name),
        }
    }
    if path.ends_with("/.") || path.ends_with("/..") {
        kept.push("");
    }
    format!("/{}", kept.join("/"))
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
