//! Policies for paths that can be escaped in several ways.

use super::*;

const SPELLINGS: [&str; 4] = ["/caf%C3%A9", "/caf%c3%a9", "/caf%c3%A9", "/caf\u{e9}"];

fn is_allowed(action: &str, field: &str, pattern: &str, path: &str) -> bool {
    let spec = json!({"action": action, "rules": [{"to": [{"operation": {field: [pattern]}}]}]});
    is_allowed_by(&[build_policy("shop", "paths", spec)], WEB, "GET", path, &[])
}

#[test]
fn denial_applies_to_every_spelling_of_a_path() {
    for written in SPELLINGS {
        for pattern in ["@/menu", "@/*", "*@/menu", "@/{*}"].map(|form| form.replace('@', written)) {
            for (action, field) in [("DENY", "paths"), ("ALLOW", "notPaths")] {
                for path in SPELLINGS
                    .iter()
                    .flat_map(|it| [format!("{it}/menu"), format!("/{it}/menu")])
                {
                    assert!(!is_allowed(action, field, &pattern, &path), "{pattern} with {path}");
                }
                assert!(is_allowed(action, field, &pattern, "/caf%C3%A8/menu"), "{pattern}");
            }
            assert!(is_allowed("ALLOW", "paths", &pattern, &format!("{written}/menu")));
        }
    }
    assert!(!is_allowed("DENY", "paths", "/%7Eada", "/~ada"));
    assert!(!is_allowed("DENY", "paths", "/users%3Adelete", "/users:delete"));
}

#[test]
fn denial_of_an_escaped_slash_spares_the_plain_one() {
    assert!(!is_allowed("DENY", "paths", "/api%2F*", "/api%2fv1"));
    assert!(is_allowed("DENY", "paths", "/api%2F*", "/api/v1"));
}
