//! A region's catalog records as the CLI lists them, without the fields that change at runtime.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{OperatorCli, operator::get_json_array};

/// Maximum number of differences included in an error.
const DIFFERENCES_SHOWN: usize = 4;

/// Records by kind and name, such as `tenant acme`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct CatalogListing(pub BTreeMap<String, Value>);

impl CatalogListing {
    /// Lists every kind of record that the CLI's release supports.
    pub async fn from_region(operator: &OperatorCli) -> Result<Self> {
        let mut listing = Self::default();
        for row in get_json_array(&operator.run_json("tenants").await?, "tenants")? {
            listing.add("tenant", &["id"], row["tenant"].clone());
        }
        for export in get_json_array(&operator.run_json("exports").await?, "exports")? {
            listing.add("export", &["service"], export.clone());
        }
        for drill in get_json_array(&operator.run_json("drill list").await?, "drills")? {
            listing.add(
                "drill",
                &["id"],
                pick_json_fields(drill, &["id", "region", "percent", "reason"]),
            );
        }
        let status = operator.run_json("status").await?;
        for peer in get_json_array(&status, "peers")? {
            listing.add(
                "peer",
                &["region"],
                pick_json_fields(peer, &["region", "trust_domain", "import"]),
            );
        }
        for gateway in get_json_array(&status, "gateways")? {
            listing.add("gateway", &["id"], gateway.clone());
        }
        for row in get_json_array(&operator.run_json("services").await?, "services")? {
            let name = listing.add("service", &["name", "namespace"], row["service"].clone());
            if row["endpoints"] == 0 {
                continue;
            }
            for endpoint in get_json_array(&operator.run_json(&format!("endpoints {name}")).await?, "endpoints")? {
                listing.add_endpoint(endpoint);
            }
        }
        let authority = operator.run_json("ca status").await?;
        let authority = pick_json_fields(&authority, &["issuing_ends_ms", "anchors", "sequence"]);
        listing.0.insert("authority".to_owned(), authority);
        if let Some(objects) = operator.list_objects().await? {
            for object in get_json_array(&objects, "items")? {
                let name = &object["metadata"]["name"];
                let record = json!({"kind": object["kind"], "name": name, "object": object});
                listing.add("object", &["name", "kind"], record);
            }
            for account in get_json_array(&operator.run_json("accounts").await?, "accounts")? {
                listing.add(
                    "account",
                    &["account"],
                    pick_json_fields(account, &["account", "serves", "weight_max"]),
                );
            }
        }
        Ok(listing)
    }

    /// Adds the kinds of records that are newer than 0.3.0, if the release has them.
    pub async fn with_later_records(mut self, operator: &OperatorCli) -> Result<Self> {
        if !operator.supports_command("revoke").await? {
            return Ok(self);
        }

        for row in get_json_array(&operator.run_json("revoke list").await?, "revocations")? {
            let fields = ["trust_domain", "kind", "name", "revoked_at_ms", "revoked_by", "reason"];
            self.add("revocation", &fields[..3], pick_json_fields(row, &fields));
        }
        for row in get_json_array(&operator.run_json("trust-domains").await?, "trust_domains")? {
            let fields = ["name", "url", "profile", "endpoint_id", "may_call", "roots"];
            self.add("trust-domain", &["name"], pick_json_fields(row, &fields));
        }
        let history = operator.run_json("drill history").await?;
        for row in get_json_array(&history, "runs")?
            .iter()
            .filter(|it| it["ended_at_ms"] != 0)
        {
            let report = pick_json_fields(row, &["id", "spec", "by", "outcome", "verdict", "ended_at_ms"]);
            self.0.insert(format!("report {}", row["started_at_ms"]), report);
        }

        let request = pick_json_fields(&operator.run_json("ca status").await?, &["requested_ms"]);
        self.0.insert("signing-request".to_owned(), request);
        Ok(self)
    }

    /// Collects the catalog records from the `/view` response of a gateway or proxy.
    pub fn from_view(view: &Value) -> Result<Self> {
        let mut listing = Self::default();
        for endpoint in get_json_array(view, "endpoints")? {
            listing.add_endpoint(endpoint);
        }
        let kinds: [(&str, &[&str]); 3] = [
            ("service", &["name", "namespace"]),
            ("gateway", &["id"]),
            ("bundle", &["trust_domain"]),
        ];
        for (kind, key) in kinds {
            for record in get_json_array(view, &format!("{kind}s"))? {
                listing.add(kind, key, record.clone());
            }
        }
        Ok(listing)
    }

    /// Adds a record, and returns its name: the values of the `key` fields, joined by dots.
    fn add(&mut self, kind: &str, key: &[&str], record: Value) -> String {
        let parts: Vec<_> = key.iter().filter_map(|field| record[*field].as_str()).collect();
        let name = parts.join(".");
        self.0.insert(format!("{kind} {name}"), record);
        name
    }

    /// Names an endpoint by its service and port, because each start of its proxy gives it a new id.
    fn add_endpoint(&mut self, endpoint: &Value) {
        let mut record = endpoint.clone();
        record["id"] = endpoint["inbound_port"].to_string().into();
        self.add("endpoint", &["service", "namespace", "id"], record);
    }

    /// Drops the records whose kind or name contains one of `words`.
    #[must_use]
    pub fn exclude_matching(mut self, words: &[&str]) -> Self {
        self.0.retain(|key, _| !words.iter().any(|word| key.contains(word)));
        self
    }

    /// Fails unless `actual` has each of these records unchanged. It may have more records, and records may have more fields.
    pub fn check_present_in(&self, actual: &Self) -> Result<()> {
        let mut differences = Vec::new();
        for (key, expected) in &self.0 {
            match actual.0.get(key) {
                None => differences.push(format!("{key} is missing")),
                Some(found) if !is_json_superset(found, expected) => {
                    differences.push(format!("{key} was {expected} and is {found}"));
                }
                Some(_) => {}
            }
        }
        let count = differences.len();
        differences.truncate(DIFFERENCES_SHOWN);
        ensure!(
            count == 0,
            "{count} of {} records differ:\n{}",
            self.0.len(),
            differences.join("\n")
        );
        Ok(())
    }
}

fn pick_json_fields(record: &Value, fields: &[&str]) -> Value {
    let picked = fields.iter().map(|&field| (field.to_owned(), record[field].clone()));
    Value::Object(picked.collect())
}

/// Compares two JSON values for equality, except that objects in `actual` may have more fields.
fn is_json_superset(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => expected.iter().all(|(field, expected)| {
            actual
                .get(field)
                .is_some_and(|actual| is_json_superset(actual, expected))
        }),
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len() && actual.iter().zip(expected).all(|(a, e)| is_json_superset(a, e))
        }
        _ => actual == expected,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn build_tenant_listing(tenant: Value) -> CatalogListing {
        let mut listing = CatalogListing::default();
        listing.add("tenant", &["id"], tenant);
        listing
    }

    #[test]
    fn new_fields_are_accepted_but_lost_or_changed_ones_are_not() {
        let expected = build_tenant_listing(json!({"id": "acme", "namespaces": ["shop"], "quota": {"burst": 5}}));
        let check = |actual| expected.check_present_in(&build_tenant_listing(actual)).is_ok();
        assert!(check(
            json!({"id": "acme", "namespaces": ["shop"], "quota": {"burst": 5, "new": 1}})
        ));
        assert!(!check(
            json!({"id": "acme", "namespaces": ["shop"], "quota": {"burst": 0}})
        ));
        assert!(!check(json!({"id": "acme", "namespaces": [], "quota": {"burst": 5}})));
        assert!(!check(json!({"id": "acme", "namespaces": ["shop"]})));
        assert!(!check(
            json!({"id": "other", "namespaces": ["shop"], "quota": {"burst": 5}})
        ));
    }
}
