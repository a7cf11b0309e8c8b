//! The files of `tests/kind`, embedded so that the lab needs no checkout. Deterministic, no I/O.

use admin_client::failure::{CliError, CliResult};

/// Embeds a file of `tests/kind`.
macro_rules! include_manifest {
    ($file:literal) => {
        include_str!(concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/kind/", $file))
    };
}
pub(super) use include_manifest;

/// Replaces each `__NAME__` with its value. Fails if the template has a placeholder without one.
pub(super) fn fill_placeholders(template: &str, values: &[(&str, &str)]) -> CliResult<String> {
    let mut filled = String::new();
    for (index, part) in template.split("__").enumerate() {
        filled += if index % 2 == 0 {
            part
        } else {
            let found = values.iter().find(|(name, _)| *name == part);
            let missing = || CliError::failed(format!("no value for __{part}__ in a manifest of tests/kind"));
            found.ok_or_else(missing)?.1
        };
    }
    Ok(filled)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_placeholder_needs_a_value() {
        let values = [("IMAGE", "a__b:1"), ("REGION", "eu")];
        let filled = fill_placeholders("__IMAGE__ $(POD_NAME) __REGION__-__REGION__", &values);
        assert_eq!(filled.unwrap(), "a__b:1 $(POD_NAME) eu-eu");
        let error = fill_placeholders("replicas: __ORDERS__", &values).unwrap_err();
        assert!(error.to_string().contains("__ORDERS__"), "{error}");
    }
}
