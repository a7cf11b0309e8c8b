//! Admin API calls with operator credentials, for tests. Errors are returned as their message text.

use admin_client::RegistryAdminClient;
use lab::join_token;
use proto::{
    admin::v1::{self as pb, admin_client::AdminClient},
    registry::v1::{Endpoint, Quota, Tenant},
};
use tonic::{Code, Response, Status, transport::Channel};

use crate::eventually;

const TOKEN_TTL_SECONDS: u64 = 600;

/// A test client for one region's admin API.
#[derive(Clone)]
pub struct TestOperator {
    client: RegistryAdminClient,
}

/// The result of an admin call, with the error as text.
pub type AdminResult<T> = Result<T, String>;

impl TestOperator {
    #[must_use]
    pub fn new(client: RegistryAdminClient) -> Self {
        Self { client }
    }

    /// Makes one admin RPC.
    ///
    /// # Errors
    /// Returns the message that an operator would see.
    pub async fn call_rpc<R, F>(&self, call: impl FnOnce(AdminClient<Channel>) -> F) -> AdminResult<R>
    where
        F: Future<Output = Result<Response<R>, Status>>,
    {
        self.client.call(call).await.map_err(|failure| failure.to_string())
    }

    fn read_options(&self) -> Option<pb::ReadOptions> {
        self.client.read_options()
    }

    /// Creates a join token for one workload. Retries, because a busy machine can cost a new region its leader.
    pub async fn create_join_token(&self, namespace: &str, service_account: &str) -> String {
        let mut token = String::new();
        eventually("a join token is created", async || {
            let created = join_token(&self.client, namespace, service_account).await;
            created.map(|created| token = created)
        })
        .await;
        token
    }

    /// Adds `services` to those that an account may serve.
    pub async fn grant_services(&self, account: &str, services: &[String]) {
        let read = self.read_options().unwrap_or_default();
        let listed = self.call_rpc(|mut admin| async move { admin.list_accounts(read).await });
        let accounts = listed.await.unwrap().accounts;
        let known = accounts.into_iter().find(|known| known.account == account);
        let mut serves = known.map(|known| known.serves).unwrap_or_default();
        serves.extend_from_slice(services);
        if serves.is_empty() {
            return;
        }
        let request = pb::SetAccountRequest {
            account: account.to_owned(),
            serves,
            weight_max: 0,
        };
        self.call_rpc(|mut admin| async move { admin.set_account(request).await })
            .await
            .unwrap();
    }

    /// Returns a catalog snapshot, as `registry snapshot save` writes it.
    pub async fn save_snapshot(&self) -> Vec<u8> {
        let request = pb::SaveSnapshotRequest::default();
        let chunks = self
            .call_rpc(|mut admin| async move { admin.save_snapshot(request).await })
            .await;
        let mut chunks = chunks.unwrap();
        let mut bytes = Vec::new();
        while let Some(chunk) = chunks.message().await.unwrap() {
            bytes.extend_from_slice(&chunk.data);
        }
        bytes
    }

    /// Applies objects atomically. Returns each object's outcome, and the findings as `field: message` lines.
    pub async fn apply_objects(&self, objects: &[serde_json::Value]) -> (Vec<String>, Vec<String>) {
        let request = pb::ApplyRequest {
            objects: objects.iter().map(ToString::to_string).collect(),
            ..pb::ApplyRequest::default()
        };
        let reply = self
            .call_rpc(|mut admin| async move { admin.apply(request).await })
            .await;
        let outcomes = reply.unwrap_or_else(|refusal| panic!("{refusal}")).outcomes;
        let findings = outcomes.iter().flat_map(|outcome| &outcome.findings);
        let findings = findings
            .map(|finding| format!("{}: {}", finding.path, finding.text))
            .collect();
        (outcomes.into_iter().map(|outcome| outcome.change).collect(), findings)
    }

    /// Creates a join token for a new registry node.
    pub async fn create_node_token(&self) -> String {
        let request = pb::CreateNodeTokenRequest {
            ttl_seconds: TOKEN_TTL_SECONDS,
        };
        let token = self.call_rpc(|mut admin| async move { admin.create_node_token(request).await });
        token.await.unwrap().token
    }

    /// Creates a peering token that only `for_region` may use.
    pub async fn create_peer_token(&self, for_region: &str) -> String {
        let request = pb::CreatePeerTokenRequest {
            ttl_seconds: TOKEN_TTL_SECONDS,
            for_region: for_region.to_owned(),
        };
        let token = self.call_rpc(|mut admin| async move { admin.create_peer_token(request).await });
        token.await.unwrap().token
    }

    /// Peers with the region that issued the token.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn join_peer(&self, token: String) -> AdminResult<pb::Peer> {
        self.call_rpc(|mut admin| async move { admin.join_peer(pb::JoinPeerRequest { token }).await })
            .await
    }

    /// Exports a service to the regions in `to`, or to all if it is empty.
    pub async fn export_service(&self, service: &str, to: &[&str]) {
        let export = pb::Export {
            service: service.to_owned(),
            to_all: to.is_empty(),
            to: to.iter().map(|&region| region.to_owned()).collect(),
            created_at_ms: 0,
        };
        self.call_rpc(|mut admin| async move { admin.put_export(export).await })
            .await
            .unwrap();
    }

    /// Removes an export.
    pub async fn unexport_service(&self, service: &str) {
        let request = pb::RemoveExportRequest {
            service: service.to_owned(),
            from: Vec::new(),
        };
        self.call_rpc(|mut admin| async move { admin.remove_export(request).await })
            .await
            .unwrap();
    }

    /// Imports only `services` from a peer, or everything if it is `None`.
    pub async fn set_import_policy(&self, peer: &str, services: Option<&[&str]>) {
        let policy = pb::ImportPolicy {
            peer: peer.to_owned(),
            all: services.is_none(),
            services: services
                .unwrap_or_default()
                .iter()
                .map(|&name| name.to_owned())
                .collect(),
        };
        self.call_rpc(|mut admin| async move { admin.put_import_policy(policy).await })
            .await
            .unwrap();
    }

    /// Sets a tenant that owns the namespace of the same name, with a request quota.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn set_tenant(&self, name: &str, requests_per_second: f64, burst: f64) -> AdminResult<pb::Committed> {
        self.put_tenant(name, vec![name.to_owned()], requests_per_second, burst)
            .await
    }

    /// Sets a tenant that owns `namespaces`, with a burst equal to its rate.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn set_tenant_with_namespaces(
        &self,
        name: &str,
        namespaces: &[String],
        rate: f64,
    ) -> AdminResult<pb::Committed> {
        self.put_tenant(name, namespaces.to_vec(), rate, rate).await
    }

    async fn put_tenant(&self, id: &str, namespaces: Vec<String>, rate: f64, burst: f64) -> AdminResult<pb::Committed> {
        let tenant = Tenant {
            id: id.to_owned(),
            namespaces,
            quota: Some(Quota {
                requests_per_second: rate,
                burst,
                services: 0,
                endpoints: 0,
            }),
            region: String::new(),
        };
        let request = pb::PutTenantRequest { tenant: Some(tenant) };
        self.call_rpc(|mut admin| async move { admin.put_tenant(request).await })
            .await
    }

    /// Lists all tenants.
    ///
    /// # Errors
    /// Fails if a linearizable read is not possible.
    pub async fn list_tenants(&self) -> AdminResult<Vec<pb::TenantRow>> {
        let options = self.read_options().unwrap_or_default();
        let list = self
            .call_rpc(|mut admin| async move { admin.list_tenants(options).await })
            .await?;
        Ok(list.tenants)
    }

    /// Lists the names of all services.
    ///
    /// # Errors
    /// Fails if a linearizable read is not possible.
    pub async fn list_services(&self) -> AdminResult<Vec<String>> {
        let request = pb::ListServicesRequest {
            read: self.read_options(),
            namespace: String::new(),
        };
        let list = self
            .call_rpc(|mut admin| async move { admin.list_services(request).await })
            .await?;
        let services = list.services.into_iter().filter_map(|row| row.service);
        Ok(services
            .map(|service| format!("{}.{}", service.name, service.namespace))
            .collect())
    }

    /// Lists a service's endpoints; empty if the service is unknown. Retries while the region has no leader.
    pub async fn list_endpoints(&self, service: &str) -> Vec<Endpoint> {
        let mut endpoints = Vec::new();
        eventually(&format!("the endpoints of {service} are listed"), async || {
            let request = pb::ListEndpointsRequest {
                read: self.read_options(),
                service: service.to_owned(),
            };
            let list = self.call_rpc(|mut admin| async move {
                match admin.list_endpoints(request).await {
                    Err(status) if status.code() == Code::NotFound => Ok(Response::new(Default::default())),
                    reply => reply,
                }
            });
            list.await.map(|list| endpoints = list.endpoints)
        })
        .await;
        endpoints
    }

    /// Returns the region's status.
    ///
    /// # Errors
    /// Fails if a linearizable read is not possible.
    pub async fn region_status(&self) -> AdminResult<pb::Status> {
        let read = self.read_options();
        self.call_rpc(|mut admin| async move { admin.get_status(pb::StatusRequest { read }).await })
            .await
    }

    /// Returns the leader. Retries, because a busy machine can cause an election at any time.
    pub async fn wait_for_leader(&self) -> pb::Node {
        let mut leader = pb::Node::default();
        eventually("the region has a leader", async || {
            let nodes = self.region_status().await?.nodes;
            let found = nodes.iter().find(|node| node.leader);
            found
                .map(|node| leader.clone_from(node))
                .ok_or_else(|| format!("{nodes:?}"))
        })
        .await;
        leader
    }

    /// Returns one peer's status.
    ///
    /// # Errors
    /// Fails if a linearizable read is not possible or the peer does not exist.
    pub async fn peer_status(&self, region: &str) -> AdminResult<pb::Peer> {
        let peers = self.region_status().await?.peers;
        let found = peers.into_iter().find(|peer| peer.region == region);
        found.ok_or_else(|| format!("no peer {region}"))
    }

    /// Removes a registry node.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn remove_node(&self, node: u64) -> AdminResult<pb::Committed> {
        self.call_rpc(|mut admin| async move { admin.remove_node(pb::RemoveNodeRequest { node }).await })
            .await
    }

    /// Starts a drill that moves all traffic out of a region.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn evacuate_region(&self, region: &str, for_seconds: u64) -> AdminResult<pb::Drill> {
        let request = pb::StartDrillRequest {
            region: region.to_owned(),
            percent: 100,
            for_seconds,
            reason: "a story".to_owned(),
            force: false,
        };
        self.call_rpc(|mut admin| async move { admin.start_drill(request).await })
            .await
    }

    /// Ends a drill.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn end_drill(&self, id: &str) -> AdminResult<pb::Committed> {
        let request = pb::EndDrillRequest { id: id.to_owned() };
        self.call_rpc(|mut admin| async move { admin.end_drill(request).await })
            .await
    }

    /// Removes the unverified endpoints that mass-loss protection is holding.
    ///
    /// # Errors
    /// Fails if the registry rejects the call.
    pub async fn remove_unverified_endpoints(&self) -> AdminResult<pb::Committed> {
        let request = pb::ReleaseUnverifiedRequest {};
        self.call_rpc(|mut admin| async move { admin.release_unverified(request).await })
            .await
    }
}
