//! Which tokens are accepted, and what a refusal says.

use mesh::identity::jwt::testing::TestJwtSigner;
use serde_json::json;

use super::*;
use crate::store::catalog::{
    testing::{TestCatalog, parse_id},
    tests::oidc::{set_binding, set_issuer},
};

const PERSON: OidcCaller<'_> = OidcCaller::Person {
    csr: b"key",
    binding: "",
};

struct TestIssuer(TestCatalog, TestJwtSigner);

impl TestIssuer {
    fn new(device_flow: bool) -> Self {
        let mut world = Self(TestCatalog::new("eu"), TestJwtSigner::generate());
        let issuer = OidcIssuer {
            url: "https://id.test".into(),
            jwks: Some(world.1.jwks()),
            client_id: Some("cli".into()),
            device_flow,
            ..OidcIssuer::default()
        };
        world.0.apply_command(set_issuer("cloud", Some(issuer)));
        world.bind("pay", &["a.b/c", "project"], "7", None);
        world.bind("team", &["groups"], "sre", Some("read"));
        world
    }

    fn bind(&mut self, name: &str, claim: &[&str], value: &str, role: Option<&str>) {
        let (claim, value) = (claim.iter().map(|&key| key.into()).collect(), value.into());
        let binding = OidcBinding {
            issuer: "cloud".into(),
            claims: vec![RequiredClaim { claim, value }],
            name_claim: Some(vec!["instance".into()]),
            role: role.map(Into::into),
            ..OidcBinding::default()
        };
        self.0.apply_command(set_binding(name, Some(binding)));
    }

    /// A null in `changes` removes a claim from a valid token.
    fn verify(&self, caller: OidcCaller<'_>, changes: &Value) -> Result<OidcGrant, OidcError> {
        let audience = if matches!(caller, OidcCaller::Person { .. }) {
            "cli"
        } else {
            "isthmus:eu"
        };
        let mut claims = json!({
            "iss": "https://id.test", "sub": "Ann", "aud": audience, "iat": 990, "exp": 2000, "instance": "i-1",
            "a.b/c": {"project": 7}, "groups": ["all", "sre"], "nonce": hash_to_base64url(b"key"),
        });
        let fields = claims.as_object_mut().unwrap();
        fields.extend(changes.as_object().unwrap().clone());
        fields.retain(|_, value| !value.is_null());
        let token = self.1.sign(&json!({"alg": "ES256", "typ": "at+jwt"}), &claims);
        verify_token(&self.0.state, &token, caller, Timestamp(1_000_000))
    }

    #[track_caller]
    fn check(&self, caller: OidcCaller<'_>, changes: &Value, expected: &str) {
        let outcome = self
            .verify(caller, changes)
            .map_or_else(|it| it.to_string(), |it| format!("granted {}", it.name));
        assert!(outcome.contains(expected), "{changes}: {outcome}");
    }
}

#[test]
fn jwt_svid_is_refused_even_with_a_binding() {
    let (world, domain) = (TestIssuer::new(true), TrustDomain::parse("eu").unwrap());
    let machine = OidcCaller::Machine {
        domain: &domain,
        workload: Some("i-1"),
    };
    for caller in [machine, PERSON] {
        world.check(caller, &json!({}), "granted");
        world.check(caller, &json!({"isthmus_workload": "web-1"}), "JWT-SVID");
    }
}

#[test]
fn whole_arn_decides_the_workload_id() {
    let arn = |account: u8| format!("arn:aws:ec2:eu-west-1:{account}:instance/i-1");
    let id = WorkloadId::for_machine(&arn(1)).unwrap();
    let (world, domain, workload) = (TestIssuer::new(false), &parse_id("eu"), Some(id.as_str()));
    for (account, expected) in [(1, "granted pay"), (2, "workload.id must equal")] {
        let claims = json!({"instance": arn(account)});
        world.check(OidcCaller::Machine { domain, workload }, &claims, expected);
    }
}

#[test]
fn refusal_of_a_machine_names_the_claim() {
    let (world, domain, workload) = (TestIssuer::new(false), &parse_id("eu"), Some("i-1"));
    for (changes, expected) in [
        (json!({}), "granted pay"),
        (json!({"aud": ["other", "isthmus:eu"]}), "granted pay"),
        (json!({"aud": "isthmus:us"}), "claim aud"),
        (json!({"aud": null}), "claim aud"),
        (json!({"aud": ["cli", "isthmus:eu"]}), "for people"),
        (json!({"iss": "https://id.test/"}), "claim iss"),
        (json!({"iss": null}), "claim iss"),
        (json!({"exp": null}), "claim exp"),
        (json!({"a.b/c": {"project": 77}}), "claim a.b/c.project has no"),
        (json!({"a.b/c": null}), "claim a.b/c.project is missing"),
        (json!({"instance": "i-2"}), "workload.id must equal"),
        (json!({"instance": null}), "claim instance is missing"),
    ] {
        world.check(OidcCaller::Machine { domain, workload }, &changes, expected);
    }
}

#[test]
fn refusal_of_a_person_names_the_claim() {
    for (device_flow, changes, expected) in [
        (false, json!({}), "granted team"),
        (false, json!({"aud": "isthmus:eu"}), "claim aud"),
        (false, json!({"azp": "other"}), "claim azp"),
        (false, json!({"sub": ""}), "claim sub"),
        (false, json!({"groups": ["all"]}), "claim groups"),
        (false, json!({"groups": null}), "\"instance\""),
        (
            false,
            json!({"groups": null, "_claim_names": {"groups": "a"}}),
            "Entra ID",
        ),
        (false, json!({"nonce": null}), "claim nonce"),
        (true, json!({"nonce": null}), "granted team"),
        (true, json!({"nonce": null, "iat": 600}), "claim iat"),
        (true, json!({"nonce": "other"}), "another key"),
    ] {
        TestIssuer::new(device_flow).check(PERSON, &changes, expected);
    }
}

#[test]
fn only_verified_email_matches_and_different_grants_need_a_choice() {
    let mut world = TestIssuer::new(false);
    world.bind("team-too", &["groups"], "all", Some("read"));
    world.bind("ann", &["email"], "ann@id.test", Some("administer"));
    world.check(PERSON, &json!({"email": "ann@id.test"}), "granted team");
    let (verified, csr) = (json!({"email": "ann@id.test", "email_verified": true}), b"key");
    world.check(PERSON, &verified, "bindings ann, team");
    world.check(OidcCaller::Person { csr, binding: "ann" }, &verified, "granted ann");
    world.check(OidcCaller::Person { csr, binding: "pay" }, &verified, "no OidcBinding");
}

#[test]
fn operator_name_follows_only_the_subject() {
    let world = TestIssuer::new(false);
    let name = |changes| world.verify(PERSON, &changes).unwrap().claims.operator_name();
    assert_eq!(name(json!({})), name(json!({"email": "new@id.test"})));
    assert_ne!(name(json!({})), name(json!({"sub": "ann"})));
}

#[test]
fn expired_token_and_unknown_key_are_temporary() {
    let mut world = TestIssuer::new(false);
    assert!(
        world
            .verify(PERSON, &json!({"exp": 900}))
            .is_err_and(|it| it.is_temporary())
    );
    world.1 = TestJwtSigner::generate();
    assert!(world.verify(PERSON, &json!({})).is_err_and(|it| it.is_temporary()));
}
