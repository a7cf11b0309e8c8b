//! Tests that revocations cover the identities that come from Kubernetes tokens.

use proto::admin::v1::admin_client::AdminClient;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn revoked_identity_gets_no_certificate_for_any_token() {
    let region = TestRegistryRegion::start_with_environment("eu", "", env_with_fake_pods).await;
    let token = region.create_join_token("shop", "cart", 1).await;
    let mut operator = region.connect_as_operator().await;
    let shared = "isthmus-system/shared-proxy/shared-1";
    for (kind, name, token, pod) in [
        ("workload", "shop/pay-0", build_pod_token("shop/pay/pay-0"), ""),
        ("account", "shop/cart", build_pod_token(shared), "shop/cart-bare"),
        (
            "account",
            "isthmus-system/shared-proxy",
            build_pod_token(shared),
            "shop/cart-bare",
        ),
        (
            "account",
            "isthmus-system/operator-read",
            build_pod_token("isthmus-system/isthmus-viewer/"),
            "",
        ),
        // The refusal must not use up the token.
        ("account", "shop/cart", token, ""),
    ] {
        let (kind, name) = (kind.to_owned(), name.to_owned());
        let request = admin::RevokeRequest {
            kind: kind.clone(),
            name: name.clone(),
            force: true,
            ..admin::RevokeRequest::default()
        };
        operator.revoke(request).await.unwrap();
        let refused = issue_svid_for_pod(&region, token.clone(), "", pod)
            .await
            .expect_err(&name);
        assert!(refused.message().contains("is revoked"), "{refused}");

        operator
            .undo_revocation(admin::UndoRevocationRequest { kind, name })
            .await
            .unwrap();
        issue_svid_for_pod(&region, token, "", pod).await.unwrap();
    }
    let request = admin::RevokeRequest {
        kind: "workload".to_owned(),
        name: "shop/cart-bare".to_owned(),
        force: true,
        ..admin::RevokeRequest::default()
    };
    let refused = operator.revoke(request).await.unwrap_err();
    assert!(refused.message().contains("revoke account shop/cart"), "{refused}");
    region.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn administrator_from_kubernetes_is_revoked_as_the_shared_admin() {
    let region = TestRegistryRegion::start_with_environment("eu", "", env_with_fake_pods).await;
    let mut alice = AdminClient::new(crate::teams::add_operator(&region, "administer").await.unwrap());
    for _ in 0..2 {
        let token = build_pod_token("isthmus-system/operator/");
        let svid = issue_pod_svid(&region, token, "").await.unwrap();
        let call = async || {
            let mut client = AdminClient::new(region.channel_with_svid(svid.clone()).await);
            client.get_authority(admin::ReadOptions::default()).await
        };
        call().await.unwrap();
        let request = admin::RevokeRequest {
            kind: "operator".to_owned(),
            name: "shared-admin".to_owned(),
            keep_added: true,
            ..admin::RevokeRequest::default()
        };
        alice.revoke(request).await.unwrap();
        let refused = async {
            while !call()
                .await
                .is_err_and(|status| status.message().contains("is revoked"))
            {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(test_support::TEST_TIMEOUT, Box::pin(refused))
            .await
            .unwrap();
    }
    region.shutdown().await;
}
