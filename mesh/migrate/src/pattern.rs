//! Translates regular expressions to the string matches of an AuthorizationPolicy. Deterministic, no I/O.

use regex::Regex;

use crate::{input::Input, source::Field};

/// Returns the string that `regex` spells out. An unescaped `.` counts as a dot.
fn parse_literal(regex: &str) -> Option<PolicyPattern> {
    let (mut text, mut is_exact, mut chars) = (String::new(), true, regex.chars());
    while let Some(char) = chars.next() {
        is_exact &= char != '.';
        text.push(match char {
            '\\' => chars
                .next()
                .filter(|next| next.is_ascii_punctuation() && !"*{}<>".contains(*next))?,
            _ if "^$*+?()[]{}|".contains(char) => return None,
            _ => char,
        });
    }
    Some(PolicyPattern { text, is_exact })
}

fn strip_anchors(regex: &str) -> &str {
    let regex = regex.strip_prefix('^').unwrap_or(regex);
    regex.strip_suffix('$').unwrap_or(regex)
}

/// A string match that accepts nothing that the expression, matched against the whole value, rejects.
pub(crate) struct PolicyPattern {
    pub(crate) text: String,
    /// If false, it accepts less, so it must not be used to deny.
    pub(crate) is_exact: bool,
}

impl PolicyPattern {
    /// Translates the expression in a field for an ALLOW rule, and reports what is lost.
    pub(crate) fn read(
        input: &Input<'_>,
        field: &Field<'_>,
        translate: fn(&str) -> Option<Self>,
    ) -> Option<Vec<String>> {
        let Some(pattern) = translate(field.text()?) else {
            return read_given_values(input, field);
        };
        if !pattern.is_exact {
            field.note(format!("allows only {}", pattern.text));
        }
        Some(vec![pattern.text])
    }

    /// Translates `literal`, `literal.*` and `.*literal`.
    pub(crate) fn from_regex(regex: &str) -> Option<Self> {
        let regex = strip_anchors(regex);
        let (before, literal, after) = match (regex.strip_suffix(".*"), regex.strip_prefix(".*")) {
            (Some(start), _) => ("", start, "*"),
            (None, Some(end)) => ("*", end, ""),
            (None, None) => ("", regex, ""),
        };
        let Self { text, is_exact } = parse_literal(literal)?;
        let text = format!("{before}{text}{after}");
        (!text.is_empty()).then_some(Self { text, is_exact })
    }

    /// Also translates whole segments that are `[^/]+` or `[^/]*`, and a last one that is `.*`.
    pub(crate) fn from_path_regex(regex: &str) -> Option<Self> {
        if !regex.contains("[^/]") || regex.contains('{') {
            return Self::from_regex(regex);
        }
        let template = strip_anchors(regex).replace("[^/]+", "{*}").replace("[^/]*", "{*}");
        let (start, end) = template
            .strip_suffix("/.*")
            .map_or((template.as_str(), ""), |start| (start, "/{**}"));
        let (mut segments, mut is_exact) = (Vec::new(), !regex.contains("[^/]*"));
        for segment in start.split('/') {
            if segment == "{*}" {
                segments.push(segment.to_owned());
            } else {
                let literal = parse_literal(segment)?;
                is_exact &= literal.is_exact;
                segments.push(literal.text);
            }
        }
        let text = segments.join("/") + end;
        Some(Self { text, is_exact })
    }
}

/// The values that the user lists for an expression. It must match each, so that they allow nothing new.
fn read_given_values(input: &Input<'_>, field: &Field<'_>) -> Option<Vec<String>> {
    let text = field.text()?;
    let given = input.options.regex_values.iter().filter(|(regex, _)| regex == text);
    let values: Vec<_> = given.map(|(_, value)| value.clone()).collect();
    if values.is_empty() {
        return field.fail(format!(
            "allows nothing: a policy matches only a literal, a prefix, a suffix or whole path segments; pass \
             --regex '{text}=VALUE' for each value that clients send"
        ));
    }
    let Ok(regex) = Regex::new(text).and_then(|_| Regex::new(&format!("^(?:{text})$"))) else {
        return field.fail("is not a regular expression");
    };
    // Outside ASCII, the meshes' engines differ in their character classes.
    let is_valid = |value: &str| value.is_ascii() && is_policy_literal(value) && regex.is_match(value);
    if let Some(value) = values.iter().find(|value| !is_valid(value)) {
        return field.fail(format!(
            "allows nothing: {value:?} from --regex must match it, in ASCII and without *"
        ));
    }
    field.note(format!("allows only {}", values.join(", ")));
    Some(values)
}

/// Whether a policy matches this text literally.
pub(crate) fn is_policy_literal(text: &str) -> bool {
    !text.is_empty() && !text.contains('*')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_simple_expressions_are_translated() {
        for (regex, expected) in [
            (r"^/a\.b$", Some(("/a.b", true))),
            ("/a.b", Some(("/a.b", false))),
            ("/api/.*", Some(("/api/*", true))),
            (".*", Some(("*", true))),
            (r".*\.png", Some(("*.png", true))),
            ("/a/[^/]+/b/.*", Some(("/a/{*}/b/{**}", true))),
            ("/a/[^/]*", Some(("/a/{*}", false))),
            ("/a[^/]+", None),
            (r"/a\.*", None),
            (r"/a\*", None),
            (r"/a/\d", None),
            ("/a*", None),
            (".*a.*", None),
            ("", None),
        ] {
            let pattern = PolicyPattern::from_path_regex(regex);
            let found = pattern
                .as_ref()
                .map(|pattern| (pattern.text.as_str(), pattern.is_exact));
            assert_eq!(found, expected, "{regex}");
        }
    }
}
