//! Consul's `filter` expressions, without `matches`, `any` and `all`. Deterministic, no I/O.

use serde_json::Value;

use super::error::{ApiError, ApiResult};

/// Also limits the depth of recursion.
const TOKENS_MAX: usize = 200;

/// A condition on one element of a response.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum RowFilter {
    Or(Box<Self>, Box<Self>),
    And(Box<Self>, Box<Self>),
    Not(Box<Self>),
    Equals(Vec<String>, String),
    Contains(Vec<String>, String),
    IsEmpty(Vec<String>),
}

impl RowFilter {
    pub(super) fn parse(text: &str) -> ApiResult<Self> {
        let filter = split_tokens(text).and_then(|tokens| {
            let mut parser = FilterParser(&tokens);
            let filter = parser.parse_or()?;
            parser.0.is_empty().then_some(filter)
        });
        let fix = "use ==, !=, in, contains and is empty, with and, or, not and parentheses";
        filter.ok_or_else(|| ApiError::invalid("filter", format!("is too long or not understood; {fix}")))
    }

    /// Fails if the filter names a field that `row` does not have, or that does not fit its operator or value.
    pub(super) fn matches(&self, row: &Value) -> ApiResult<bool> {
        Ok(match self {
            Self::Or(left, right) => [left.matches(row)?, right.matches(row)?].contains(&true),
            Self::And(left, right) => ![left.matches(row)?, right.matches(row)?].contains(&false),
            Self::Not(inner) => !inner.matches(row)?,
            Self::Equals(path, wanted) => test_values(row, path, |value| match value {
                Value::String(text) => Some(text == wanted),
                Value::Number(number) => Some(number.as_i64()? == wanted.parse::<i64>().ok()?),
                other => Some(other.as_bool()? == wanted.parse::<bool>().ok()?),
            })?,
            Self::Contains(path, wanted) => test_values(row, path, |value| match value {
                Value::Array(items) if items.iter().all(Value::is_string) => {
                    Some(items.iter().any(|item| item.as_str() == Some(wanted.as_str())))
                }
                Value::Object(fields) => Some(fields.contains_key(wanted)),
                other => Some(other.as_str()?.contains(wanted.as_str())),
            })?,
            Self::IsEmpty(path) => !test_values(row, path, |value| match value {
                Value::Array(items) => Some(!items.is_empty()),
                Value::Object(fields) => Some(!fields.is_empty()),
                other => Some(!other.as_str()?.is_empty()),
            })?,
        })
    }
}

/// Whether any value at `path` passes `test`, which returns `None` for the wrong type.
fn test_values(row: &Value, path: &[String], test: impl Fn(&Value) -> Option<bool>) -> ApiResult<bool> {
    let results: Option<Vec<bool>> = select_values(row, path)?.into_iter().map(test).collect();
    results.map(|results| results.contains(&true)).ok_or_else(|| {
        let (field, fix) = (
            path.join("."),
            "use `in` for a list or map, and == with a number for a number",
        );
        ApiError::invalid("filter", format!("the operator or value does not fit {field}; {fix}"))
    })
}

/// The values at `path`. A list on the way contributes each of its elements, and a missing `Meta` key nothing.
fn select_values<'a>(value: &'a Value, path: &[String]) -> ApiResult<Vec<&'a Value>> {
    let Some((key, rest)) = path.split_first() else {
        return Ok(vec![value]);
    };
    if let Value::Array(items) = value {
        let selected: ApiResult<Vec<_>> = items.iter().map(|item| select_values(item, path)).collect();
        return Ok(selected?.concat());
    }
    match (value.get(key), rest) {
        (Some(meta), [name]) if key.ends_with("Meta") => Ok(Vec::from_iter(meta.get(name))),
        (Some(inner), _) => select_values(inner, rest),
        (None, _) => Err(ApiError::invalid("filter", format!("this route has no field {key:?}"))),
    }
}

/// Strings keep their quotes.
fn split_tokens(text: &str) -> Option<Vec<&str>> {
    let (mut rest, mut tokens) = (text.trim(), Vec::new());
    while let Some(first) = rest.chars().next() {
        let length = match first {
            '"' | '`' => rest[1..].find(first)? + 2,
            '(' | ')' | '[' | ']' => 1,
            '=' | '!' => 2,
            _ => rest.find(|it: char| !is_word_character(it)).unwrap_or(rest.len()),
        };
        if length == 0 || tokens.len() == TOKENS_MAX {
            return None;
        }
        tokens.push(rest.get(..length)?);
        rest = rest[length..].trim_start();
    }
    Some(tokens)
}

fn is_word_character(character: char) -> bool {
    character.is_ascii_alphanumeric() || "._-/".contains(character)
}

/// The tokens that are left.
struct FilterParser<'a>(&'a [&'a str]);

impl FilterParser<'_> {
    fn accept(&mut self, token: &str) -> bool {
        let is_next = self.0.first().is_some_and(|first| *first == token);
        self.0 = &self.0[usize::from(is_next)..];
        is_next
    }

    fn parse_or(&mut self) -> Option<RowFilter> {
        let mut left = self.parse_term()?;
        while self.accept("and") {
            left = RowFilter::And(Box::new(left), Box::new(self.parse_term()?));
        }
        match self.accept("or") {
            true => Some(RowFilter::Or(Box::new(left), Box::new(self.parse_or()?))),
            false => Some(left),
        }
    }

    fn parse_term(&mut self) -> Option<RowFilter> {
        if self.accept("not") {
            return Some(RowFilter::Not(Box::new(self.parse_term()?)));
        }
        if self.accept("(") {
            let inner = self.parse_or()?;
            return self.accept(")").then_some(inner);
        }
        let (is_negated, filter) = self.parse_comparison()?;
        Some(if is_negated {
            RowFilter::Not(Box::new(filter))
        } else {
            filter
        })
    }

    /// Also returns whether the comparison is negated.
    fn parse_comparison(&mut self) -> Option<(bool, RowFilter)> {
        if matches!(self.0, [_, "in", ..] | [_, "not", "in", ..]) {
            let (value, is_negated) = (self.parse_value()?, self.accept("not"));
            self.accept("in");
            return Some((is_negated, RowFilter::Contains(self.parse_selector()?, value)));
        }
        let path = self.parse_selector()?;
        let is_unequal = self.accept("!=");
        if is_unequal || self.accept("==") {
            return Some((is_unequal, RowFilter::Equals(path, self.parse_value()?)));
        }
        let (has_is, is_negated) = (self.accept("is"), self.accept("not"));
        if has_is {
            return self.accept("empty").then_some((is_negated, RowFilter::IsEmpty(path)));
        }
        self.accept("contains").then_some(())?;
        Some((is_negated, RowFilter::Contains(path, self.parse_value()?)))
    }

    fn parse_selector(&mut self) -> Option<Vec<String>> {
        let mut path: Vec<String> = self.parse_value()?.split('.').map(str::to_owned).collect();
        while self.accept("[") {
            path.push(self.parse_value()?);
            self.accept("]").then_some(())?;
        }
        Some(path)
    }

    fn parse_value(&mut self) -> Option<String> {
        let (token, rest) = self.0.split_first()?;
        self.0 = rest;
        match token.chars().next()? {
            '"' => serde_json::from_str(token).ok(),
            '`' => Some(token.trim_matches('`').to_owned()),
            first => is_word_character(first).then(|| (*token).to_owned()),
        }
    }
}
