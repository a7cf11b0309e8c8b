//! Commands that attach, update and detach leases. Pure.
//!
//! Each attachment gets a higher epoch, which fences off a node that has lost the lease.

use std::sync::Arc;

use mesh::model::{
    Endpoint, EndpointState, EndpointTransport, GatewayId, Locality, Port, RegionId, ServiceName, WorkloadId,
};

use super::{BatchTransaction, CommandResult, conflict_error, not_owner_error, revocation::revoked_error};
use crate::store::catalog::{
    CommandRejection, CommandReply, GatewayLease, LeaseHolderId, SERVICE_LABELS_LEVEL, ServiceDefinition,
    WorkloadLease, WorkloadService,
    merge::{PortDisplay, find_overlapping_port, sort_ports},
};

impl BatchTransaction<'_> {
    fn next_epoch(&mut self) -> u64 {
        self.record_history_start();
        let meta = self.region_metadata_mut();
        meta.next_epoch += 1;
        meta.next_epoch
    }

    pub(super) fn attach_workload(&mut self, lease: &Arc<WorkloadLease>) -> CommandResult {
        let region = self.own_region()?;
        if let Some(id) = self.state.find_revocation(&lease.identity, Some(lease.id.as_str())) {
            return Err(revoked_error(&id));
        }
        let before = self.state.workload(&lease.id).map(|hold| Arc::clone(&hold.lease));
        if let Some(before) = before.as_ref().filter(|before| before.identity != lease.identity) {
            let (id, holder, requester) = (&lease.id, &before.identity, &lease.identity);
            let text = format!("workload id {id:?} is in use by {holder}; {requester} must choose another");
            return Err(conflict_error(text));
        }

        let mut lease = self.with_stable_endpoint_ids(lease, before.as_deref())?;
        self.check_account_grant(&lease)?;
        self.check_quota(&lease, before.as_deref())?;
        for service in &lease.services {
            self.merge_definition(&region, &lease, service)?;
        }
        if before.is_none() {
            // Intern the strings of new leases only; updates are too frequent for the copy to pay off.
            self.state.intern_lease(Arc::make_mut(&mut lease));
        }
        for service in before.iter().flat_map(|before| &before.services) {
            if lease.services.iter().all(|kept| kept.name != service.name) {
                self.withdraw_endpoint(&region, service);
            }
        }
        let epoch = self.next_epoch();
        self.put_endpoints(&region, &lease, false);
        let endpoints = lease.services.iter().map(|service| service.endpoint.clone()).collect();
        self.put_workload(epoch, lease, false);
        Ok(CommandReply::Attached { epoch, endpoints })
    }

    /// Validates the lease's services and restores the workload's previous endpoint IDs. Clones the lease only if an ID
    /// differs.
    fn with_stable_endpoint_ids(
        &self,
        lease: &Arc<WorkloadLease>,
        before: Option<&WorkloadLease>,
    ) -> Result<Arc<WorkloadLease>, CommandRejection> {
        let previous = before.map_or(&[][..], |before| &before.services);
        let (id, namespace, mut with_kept) = (&lease.id, &lease.namespace, Arc::clone(lease));
        for (at, WorkloadService { name, endpoint, .. }) in lease.services.iter().enumerate() {
            if name.namespace() != namespace {
                let text = format!("service {name} is outside namespace {namespace} of workload {id}");
                return Err(conflict_error(text));
            }
            if lease.services[..at].iter().any(|earlier| earlier.name == *name) {
                let text = format!("workload {id} names service {name} twice; name it once with all ports");
                return Err(conflict_error(text));
            }
            if let Some(kept) = previous.iter().find(|kept| kept.name == *name) {
                if kept.endpoint != *endpoint {
                    Arc::make_mut(&mut with_kept).services[at].endpoint = kept.endpoint.clone();
                }
            } else if self.state.endpoint(name, endpoint).is_some() {
                let text = format!("endpoint id {endpoint} of service {name} is taken; attach again");
                return Err(conflict_error(text));
            }
        }
        Ok(with_kept)
    }

    /// Checks the tenant's quota against additions only, so that reattaching is never rejected.
    fn check_quota(&self, lease: &WorkloadLease, before: Option<&WorkloadLease>) -> Result<(), CommandRejection> {
        let Some(tenant) = self.state.namespace_tenant(&lease.namespace) else {
            return Ok(());
        };
        let quota = tenant.quota;
        if quota.services == 0 && quota.endpoints == 0 {
            return Ok(());
        }
        let (services, endpoints) = self.state.tenant_usage(tenant);
        let names = lease.services.iter().map(|service| &service.name);
        let is_new = |name: &&ServiceName| !self.state.is_defined(name) || self.state.is_direct_only(name);
        let new_services = names.filter(is_new).count();
        let old_endpoints = before.map_or(0, |before| before.services.len());
        let new_endpoints = lease.services.len().saturating_sub(old_endpoints);
        let limits = [
            ("services", services, new_services, quota.services),
            ("endpoints", endpoints, new_endpoints, quota.endpoints),
        ];
        for (what, used, new, limit) in limits {
            if limit > 0 && new > 0 && used + new > limit as usize {
                let (tenant, what) = (tenant.id.clone(), what.to_owned());
                return Err(CommandRejection::Quota { tenant, what, limit });
            }
        }
        Ok(())
    }

    /// Merges the workload's ports into the service definition. A service's only workload may redefine it.
    fn merge_definition(
        &mut self,
        region: &RegionId,
        lease: &WorkloadLease,
        service: &WorkloadService,
    ) -> Result<(), CommandRejection> {
        let (id, name) = (&lease.id, &service.name);
        let disagreement =
            |text: String| conflict_error(format!("workload {id} {text}; make all workloads of the service agree"));
        let mut ports: Vec<Port> = Vec::new();
        let before = self.state.own_definition(name).cloned();
        let is_other = |other: &Arc<Endpoint>| {
            other.locality.region == *region && other.id != service.endpoint && !other.is_direct()
        };
        let is_shared = self.state.endpoints(name).any(is_other);
        if let Some(definition) = before.as_ref().filter(|_| is_shared) {
            if definition.headless != service.headless {
                let (mine, theirs) = match service.headless {
                    true => ("headless", "not"),
                    false => ("not headless", "headless"),
                };
                let text = format!("declares {name} {mine}, region {region} defines it as {theirs}");
                return Err(disagreement(text));
            }
            ports.clone_from(&definition.ports);
        }
        for port in &service.ports {
            match find_overlapping_port(&ports, port) {
                None => ports.push(port.clone()),
                Some(other) if other == port => {}
                Some(other) => {
                    let (mine, theirs) = (PortDisplay(port), PortDisplay(other));
                    let text = format!("serves {name} on port {mine}, region {region} defines {theirs}");
                    return Err(disagreement(text));
                }
            }
        }
        if !is_shared {
            self.keep_direct_ports(name, &mut ports);
        }
        sort_ports(&mut ports);
        let definition = ServiceDefinition {
            ports,
            headless: service.headless,
            created_at: before.map_or(self.at, |definition| definition.created_at),
            empty_since: None,
        };
        self.put_definition(name, region, definition);
        Ok(())
    }

    /// Removes a workload's endpoint. Records the time if it was the service's last one in this region.
    pub(super) fn withdraw_endpoint(&mut self, region: &RegionId, service: &WorkloadService) {
        self.remove_endpoint(&service.name, &service.endpoint);
        self.record_if_unserved(region, &service.name);
    }

    pub(super) fn has_own_endpoint(&self, region: &RegionId, name: &ServiceName) -> bool {
        self.state.endpoints(name).any(|other| other.locality.region == *region)
    }

    /// Starts the retention period of a definition that has no endpoint left in this region.
    pub(super) fn record_if_unserved(&mut self, region: &RegionId, name: &ServiceName) {
        if !self.has_own_endpoint(region, name)
            && let Some(definition) = self.state.own_definition(name)
        {
            let mut definition = ServiceDefinition::clone(definition);
            definition.empty_since = Some(self.at);
            self.put_definition(name, region, definition);
        }
    }

    pub(super) fn put_endpoints(&mut self, region: &RegionId, lease: &WorkloadLease, unverified: bool) {
        for service in &lease.services {
            let labels = match self.state.level() >= SERVICE_LABELS_LEVEL {
                true => mesh::consul::labels_for_service(&lease.labels, &service.name),
                false => lease.labels.clone(),
            };
            self.put_endpoint(Endpoint {
                id: service.endpoint.clone(),
                service: service.name.clone(),
                locality: Locality {
                    region: region.clone(),
                    zone: lease.zone.clone(),
                },
                cluster: lease.cluster.clone(),
                address: lease.address,
                inbound_port: lease.inbound_port,
                state: self.effective_state(lease, &service.name),
                weight: lease.weight,
                capacity_rps: lease.capacity_rps,
                labels,
                identity: lease.identity.clone(),
                ports: service.ports.iter().map(|port| port.number).collect(),
                unverified,
                hostname: lease.hostname.clone(),
                transport: EndpointTransport::MutualTls,
            });
        }
    }

    pub(super) fn set_workload_state(&mut self, id: &WorkloadId, epoch: u64, state: EndpointState) -> CommandResult {
        let region = self.own_region()?;
        let hold = self.state.workloads.get(id).filter(|hold| hold.epoch == epoch);
        let hold = hold.ok_or_else(|| CommandRejection::StaleLease(format!("workload {id}")))?;
        let mut lease = WorkloadLease::clone(&hold.lease);
        lease.state = state;
        // A state report proves that the workload is alive, so clear `unverified`.
        self.put_endpoints(&region, &lease, false);
        self.put_workload(epoch, Arc::new(lease), false);
        Ok(CommandReply::Done)
    }

    pub(super) fn attach_gateway(&mut self, lease: &GatewayLease) -> CommandResult {
        let region = self.own_region()?;
        let id = &lease.gateway.id;
        if lease.gateway.region != region {
            return Err(not_owner_error(format!("gateway {id}"), &lease.gateway.region));
        }
        if let Some(other) = self.state.gateways.get(id)
            && other.region != region
        {
            return Err(not_owner_error(format!("gateway {id}"), &other.region));
        }
        let epoch = self.next_epoch();
        self.set_gateway(id, Some(lease.gateway.clone()));
        self.put_gateway_lease(epoch, Arc::new(lease.clone()), false);
        let endpoints = Vec::new();
        Ok(CommandReply::Attached { epoch, endpoints })
    }

    pub(super) fn set_gateway_state(&mut self, id: &GatewayId, epoch: u64, state: EndpointState) -> CommandResult {
        let hold = self.state.gateway_leases.get(id).filter(|hold| hold.epoch == epoch);
        let hold = hold.ok_or_else(|| CommandRejection::StaleLease(format!("gateway {id}")))?;
        let mut lease = GatewayLease::clone(&hold.lease);
        lease.gateway.state = state;
        self.set_gateway(id, Some(lease.gateway.clone()));
        self.put_gateway_lease(epoch, Arc::new(lease), false);
        Ok(CommandReply::Done)
    }

    pub(super) fn detach_lease(&mut self, holder: &LeaseHolderId, epoch: u64) -> CommandResult {
        if self.state.lease(holder).is_some_and(|lease| lease.epoch != epoch) {
            return Err(CommandRejection::StaleLease(holder.to_string()));
        }
        self.remove_lease(holder)
    }

    /// Removes a lease along with its endpoints or gateway.
    pub(super) fn remove_lease(&mut self, holder: &LeaseHolderId) -> CommandResult {
        let region = self.own_region()?;
        match holder {
            LeaseHolderId::Workload(id) => {
                let lease = self.state.workloads.get(id).map(|hold| Arc::clone(&hold.lease));
                self.remove_workload(id);
                for service in lease.iter().flat_map(|lease| &lease.services) {
                    self.withdraw_endpoint(&region, service);
                }
            }
            LeaseHolderId::Gateway(id) => self.remove_gateway_lease(id),
        }
        Ok(CommandReply::Done)
    }
}
