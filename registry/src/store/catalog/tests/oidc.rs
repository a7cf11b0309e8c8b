//! OpenID Connect issuers and bindings in the catalog.

use std::time::Duration;

use mesh::{
    model::{Revision, Timestamp},
    rules::oidc::{OidcBinding, OidcIssuer, RequiredClaim},
};

use crate::store::catalog::{CatalogCommand, LEVEL, cutoff::CredentialCutoff, testing::*};

/// Has every field, which no valid object does.
pub(super) fn sample_issuer() -> OidcIssuer {
    OidcIssuer {
        url: "https://id.test".into(),
        audience: Some("mesh".into()),
        jwks_uri: Some("https://keys.test".into()),
        jwks: Some("{}".into()),
        ca_certificates: Some("pem".into()),
        client_id: Some("cli".into()),
        scopes: vec!["groups".into()],
        device_flow: true,
    }
}

/// Has every field, which no valid object does.
pub(super) fn sample_binding() -> OidcBinding {
    OidcBinding {
        issuer: "cloud".into(),
        claims: vec![RequiredClaim {
            claim: vec!["a".into(), "b".into()],
            value: "c".into(),
        }],
        name_claim: Some(vec!["instance".into()]),
        namespace: Some(parse_id("shop")),
        service_account: Some(parse_id("pay")),
        renew_with_token: true,
        role: Some("read".into()),
        tenant: Some(parse_id("acme")),
    }
}

pub(crate) fn set_issuer(name: &str, spec: Option<OidcIssuer>) -> CatalogCommand {
    let (name, spec) = (name.into(), spec.map(Box::new));
    CatalogCommand::SetOidcIssuer { name, spec }
}

pub(crate) fn set_binding(name: &str, spec: Option<OidcBinding>) -> CatalogCommand {
    let (name, spec) = (name.into(), spec.map(Box::new));
    CatalogCommand::SetOidcBinding { name, spec }
}

pub(super) fn put_keys(expected: Revision) -> CatalogCommand {
    CatalogCommand::PutOidcKeys {
        name: "cloud".into(),
        expected,
        jwks: "fetched".into(),
        error: "down".into(),
    }
}

#[test]
fn records_reach_no_subscriber() {
    let commands = vec![
        set_issuer("cloud", Some(sample_issuer())),
        set_binding("pay", Some(sample_binding())),
    ];
    assert!(commands.iter().all(|it| it.level() == 12));
    let applied = TestCatalog::new("eu").apply(commands);
    assert_eq!((applied.dirty.len(), applied.changes.len()), (2, 0));
}

#[test]
fn keys_last_as_long_as_their_source() {
    let (mut world, mut issuer) = (TestCatalog::new("eu"), sample_issuer());
    issuer.jwks = None;
    world.apply_command(set_issuer("cloud", Some(issuer.clone())));
    assert!(
        world
            .expect_rejection(set_issuer("twin", Some(issuer.clone())))
            .contains("already")
    );
    let fetch = put_keys(world.state.oidc_issuers()["cloud"].revision);
    world.apply_command(fetch.clone());
    issuer.audience = None;
    world.apply_command(set_issuer("cloud", Some(issuer.clone())));
    assert_eq!(world.state.oidc_issuers()["cloud"].jwks, "fetched");
    issuer.jwks_uri = None;
    world.apply_command(set_issuer("cloud", Some(issuer)));
    assert!(world.expect_rejection(fetch).contains("changed meanwhile"));
    assert_eq!(world.state.oidc_issuers()["cloud"].jwks, "");
}

#[test]
fn removing_a_binding_does_not_let_its_certificates_renew_themselves() {
    let (mut world, account) = (TestCatalog::new("eu"), parse_id("shop/pay"));
    world.apply_command(CatalogCommand::RaiseLevel(LEVEL));
    world.apply_command(set_binding("pay", Some(sample_binding())));
    assert!(world.state.renewal_needs_token(&account, Timestamp(0)));
    assert!(!world.state.has_lost_token_binding(&account, Timestamp(0)));
    assert!(!world.state.renewal_needs_token(&parse_id("shop/cart"), Timestamp(0)));
    world.apply_command(set_binding("pay", None));
    let removed_at = world
        .state
        .cutoff(CredentialCutoff::TokenBindingEnded(&account))
        .unwrap();
    assert!(
        world
            .state
            .renewal_needs_token(&account, Timestamp(removed_at.0 - 60_000))
    );
    assert!(
        !world
            .state
            .renewal_needs_token(&account, removed_at.plus(Duration::from_secs(1)))
    );
}
