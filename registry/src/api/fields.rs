//! Converts between the string fields of API messages and typed values. Errors name the field.

use std::{collections::BTreeSet, str::FromStr};

use mesh::model::WireError;

use crate::{
    error::{RegistryApiError, check_parsed_field},
    node::context::ApiResult,
};

pub(super) fn invalid_field(name: &'static str, reason: impl ToString) -> RegistryApiError {
    WireError::new(name, reason).into()
}

/// Parses a field that is unset if it is empty.
pub(super) fn parse_optional<T: FromStr<Err: ToString>>(name: &'static str, text: &str) -> ApiResult<Option<T>> {
    check_parsed_field(name, (!text.is_empty()).then(|| text.parse()).transpose())
}

/// Parses a repeated field, dropping duplicates.
pub(super) fn parse_set<T: FromStr<Err: ToString> + Ord>(name: &'static str, all: &[String]) -> ApiResult<BTreeSet<T>> {
    check_parsed_field(name, all.iter().map(|text| text.parse()).collect())
}

pub(super) fn to_strings(items: impl IntoIterator<Item: ToString>) -> Vec<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}
