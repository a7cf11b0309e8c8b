//! Catalog queries about service accounts, configuration objects, endpoints without a proxy and drills.
//! Deterministic, no I/O.

mod trust;

use std::{collections::BTreeMap, sync::Arc};

use mesh::{
    identity::SpiffeId,
    model::{ConfigObject, Endpoint, ObjectId, OverrideId, RegionId, ServiceName, Timestamp, WorkloadId},
};
use serde_json::Value;

use super::{
    ACCOUNTS_LEVEL, APPLY_SET_KIND, AccountGrant, CatalogState, DirectSetKey, DrillRunRecord, ObjectHistory,
    PUBLIC_DNS_LEVEL, WorkloadAccount, WorkloadLease, WorkloadLeaseRecord, drill_run::RUNNING_DRILLS_MAX,
};

/// The object kind that selects the workloads serving a service.
pub(super) const SELECTOR: &str = "ServiceSelector";
/// Size limit for an object's history, which is one record. Fits two generations of the largest object, so that any
/// change can be rolled back.
const HISTORY_BYTES_MAX: usize = 3 << 20;
/// The history size limit while some nodes store only records up to 128 KiB.
const UPGRADE_HISTORY_BYTES_MAX: usize = 120 * 1024;

impl CatalogState {
    /// Whether account permissions are enforced. They are not until all nodes support them.
    #[must_use]
    pub fn enforces_accounts(&self) -> bool {
        self.level() >= ACCOUNTS_LEVEL
    }

    /// All account grants, sorted by account.
    pub fn account_grants(&self) -> impl Iterator<Item = (&WorkloadAccount, &AccountGrant)> {
        self.accounts.iter().map(|(account, grant)| (account, grant.as_ref()))
    }

    /// Whether a local `ServiceSelector` named `<service>` or `<service>.<cluster>` lists the account. Selectors from
    /// peers grant nothing.
    #[must_use]
    fn is_account_selected(&self, service: &ServiceName, account: &WorkloadAccount) -> bool {
        let (namespace, name) = (service.namespace(), service.name());
        let Ok(first) = RegionId::parse("0").and_then(|least| ObjectId::new(SELECTOR, namespace.clone(), name, least))
        else {
            return false;
        };
        let has_prefix =
            |id: &ObjectId| id.kind() == SELECTOR && id.namespace() == namespace && id.name().starts_with(name);
        let objects = self.objects.range(first..).take_while(|(id, _)| has_prefix(id));
        let names = |id: &ObjectId| self.is_own_region(id.region()) && id.name().split('.').next() == Some(name);
        // Read raw JSON, so that all nodes agree regardless of how their versions parse this kind.
        let grants = |hold: &ObjectHistory| {
            let body = hold.newest().body.as_ref();
            let body: Option<Value> = body.and_then(|body| serde_json::from_str(body).ok());
            body.is_some_and(|body| mesh::rules::ServiceSelectorSpec::read_accounts(&body).contains(&account.name))
        };
        objects.filter(|(id, _)| names(id)).any(|(_, hold)| grants(hold))
    }

    /// Services that a workload declares but that neither the grant nor a `ServiceSelector` permits.
    #[must_use]
    pub fn ungranted_services<'a>(&self, lease: &'a WorkloadLease, grant: &'a AccountGrant) -> Vec<&'a ServiceName> {
        let account = WorkloadAccount::from_lease(lease);
        let missing = grant.uncovered_services(lease);
        // The account `public-isthmus` of a Gateway may serve `public-isthmus-dns`.
        let is_for_public_dns = |service: &ServiceName| {
            let name = account.name.as_str();
            self.level() >= PUBLIC_DNS_LEVEL
                && name.ends_with("-isthmus")
                && service.name().strip_suffix("-dns") == Some(name)
        };
        missing
            .filter(|service| !self.is_account_selected(service, &account) && !is_for_public_dns(service))
            .collect()
    }

    /// The permissions granted to the account, or the defaults if it has none.
    #[must_use]
    pub fn account_grant(&self, account: &WorkloadAccount) -> Arc<AccountGrant> {
        self.accounts.get(account).cloned().unwrap_or_default()
    }

    /// All services that an account's workloads may serve, starting with the one named after the account.
    #[must_use]
    pub fn allowed_services(&self, account: &WorkloadAccount) -> Vec<ServiceName> {
        let granted = self.account_grant(account);
        let own = std::iter::once(account.own_service());
        own.chain(granted.services.iter().cloned()).collect()
    }

    /// The account's workloads whose services or weight exceed `allowance`.
    pub fn workloads_exceeding_grant(&self, account: &WorkloadAccount, allowance: &AccountGrant) -> Vec<WorkloadId> {
        let is_beyond = |hold: &&WorkloadLeaseRecord| {
            hold.lease.weight > allowance.weight_max || !self.ungranted_services(&hold.lease, allowance).is_empty()
        };
        let beyond = self.account_workloads(account).filter(is_beyond);
        beyond.map(|hold| hold.lease.id.clone()).collect()
    }

    /// Leases of an account's workloads.
    pub fn account_workloads<'a>(
        &'a self,
        account: &'a WorkloadAccount,
    ) -> impl Iterator<Item = &'a WorkloadLeaseRecord> {
        let holds = self.workloads.values().map(AsRef::as_ref);
        holds.filter(|hold: &&WorkloadLeaseRecord| WorkloadAccount::from_lease(&hold.lease) == *account)
    }

    /// Whether this workload predates named certificates, and may therefore use its ID with an unnamed one.
    #[must_use]
    pub fn is_legacy_workload(&self, id: &WorkloadId, identity: &SpiffeId) -> bool {
        let account = identity.workload();
        let grant = account.and_then(|(namespace, name)| self.accounts.get(&WorkloadAccount { namespace, name }));
        grant.is_some_and(|grant| grant.unnamed.contains(id))
    }

    /// Largest size of all generations of one object.
    pub(super) fn history_bytes_max(&self) -> usize {
        match self.has_large_records() {
            true => HISTORY_BYTES_MAX,
            false => UPGRADE_HISTORY_BYTES_MAX,
        }
    }

    /// Objects with their generations, removed ones included.
    pub fn object_histories(&self) -> impl Iterator<Item = (&ObjectId, &Arc<ObjectHistory>)> {
        self.objects.iter().filter(|(id, _)| id.kind() != APPLY_SET_KIND)
    }

    #[must_use]
    pub fn object_history(&self, id: &ObjectId) -> Option<&Arc<ObjectHistory>> {
        self.objects.get(id)
    }

    /// The current text of an object; `None` if it is unknown or was removed.
    pub(crate) fn object_body(&self, id: &ObjectId) -> Option<&str> {
        self.objects.get(id)?.newest().body.as_deref()
    }

    /// The objects of one kind that have not been removed, without scanning the other kinds.
    pub fn objects_of_kind<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = ConfigObject> + 'a {
        // The name "0" sorts before every other name.
        let first = || ObjectId::new(kind, "0".parse().ok()?, "0", "0".parse().ok()?).ok();
        let objects = first().into_iter().flat_map(|first| self.objects.range(first..));
        let objects = objects.take_while(move |(id, _)| id.kind() == kind);
        objects.filter_map(|(id, history)| history.object(id))
    }

    /// Number of present (or removed) objects of a region.
    pub(super) fn object_count(&self, region: &RegionId, is_present: bool) -> usize {
        let histories = self.objects.iter().filter(|(id, _)| id.region() == region);
        let matching = histories.filter(|(_, history)| history.newest().body.is_some() == is_present);
        matching.count()
    }

    /// How many more objects a region may create.
    #[must_use]
    pub fn remaining_object_slots(&self, region: &RegionId) -> usize {
        self.objects_max().saturating_sub(self.object_count(region, true))
    }

    /// All objects that have not been removed.
    pub fn objects(&self) -> impl Iterator<Item = ConfigObject> + '_ {
        self.object_histories().filter_map(|(id, hold)| hold.object(id))
    }

    /// The endpoints of one set, in order of ID.
    pub fn direct_set<'a>(&'a self, set: &'a DirectSetKey) -> impl Iterator<Item = &'a Arc<Endpoint>> {
        self.endpoints(&set.service).filter(|endpoint| set.contains(endpoint))
    }

    /// Whether a set's service has other endpoints in this region.
    #[must_use]
    pub fn has_endpoints_beside(&self, set: &DirectSetKey) -> bool {
        let mut endpoints = self.endpoints(&set.service);
        endpoints.any(|endpoint| self.is_own_region(&endpoint.locality.region) && !set.contains(endpoint))
    }

    /// The size of every set that has an endpoint. Scans the services that have such a set.
    #[must_use]
    pub fn direct_set_sizes(&self) -> BTreeMap<DirectSetKey, usize> {
        let mut sizes = BTreeMap::new();
        let has_set = |name: &&ServiceName| self.endpoint_counts.clusters(name).any(|(.., it)| it.direct > 0);
        let endpoints = self
            .endpoints
            .keys()
            .filter(has_set)
            .flat_map(|name| self.endpoints(name));
        for set in endpoints.filter_map(|it| DirectSetKey::from_endpoint(it)) {
            *sizes.entry(set).or_default() += 1;
        }
        sizes
    }

    /// Whether a service is in the catalog only because of endpoints without a proxy.
    #[must_use]
    pub fn is_direct_only(&self, service: &ServiceName) -> bool {
        let mut endpoints = self.endpoints(service).peekable();
        endpoints.peek().is_some()
            && endpoints.all(|endpoint| endpoint.is_direct())
            && self.definitions.get(service).is_some_and(|origins| origins.len() == 1)
    }

    /// All stored drills, in order of ID.
    pub fn drill_runs(&self) -> impl Iterator<Item = (&OverrideId, &Arc<DrillRunRecord>)> {
        self.drill_runs.iter()
    }

    /// All stored drills, newest first.
    #[must_use]
    pub fn newest_drill_runs(&self) -> Vec<(&OverrideId, &Arc<DrillRunRecord>)> {
        let mut runs: Vec<_> = self.drill_runs.iter().collect();
        runs.sort_by_key(|(_, record)| std::cmp::Reverse(record.created_at));
        runs
    }

    #[must_use]
    pub fn drill_run(&self, id: &OverrideId) -> Option<&Arc<DrillRunRecord>> {
        self.drill_runs.get(id)
    }

    /// When an active drill ends unless it is renewed. A record of its own, so that a renewal does not rewrite the report.
    #[must_use]
    pub fn drill_lease(&self, id: &OverrideId) -> Option<Timestamp> {
        self.drill_leases.get(id).copied()
    }

    /// The last drill that fully evacuated `region` and succeeded.
    #[must_use]
    pub fn drill_proof(&self, region: &RegionId) -> Option<(&OverrideId, &Arc<DrillRunRecord>)> {
        let proofs = self.drill_runs();
        let proofs = proofs.filter(|(_, record)| record.run.proves.as_ref() == Some(region));
        let last = proofs.max_by_key(|(_, record)| record.updated_at);
        last.filter(|(_, record)| record.run.decode_report().outcome != mesh::traffic::verdict::FAILED)
    }

    /// Checks that another drill may start on `target`.
    ///
    /// # Errors
    /// Names the conflicting drill or the limit.
    pub fn check_drill_slot(&self, target: &str) -> Result<(), String> {
        let active = || self.drill_runs().filter(|(_, record)| record.run.phase.is_active());
        if let Some((id, _)) = active().find(|(_, record)| record.run.target == target) {
            return Err(format!(
                "drill {id} is already running on {target}; end it first: isthmus drill end {id}"
            ));
        }
        if active().count() >= RUNNING_DRILLS_MAX {
            return Err(format!(
                "{RUNNING_DRILLS_MAX} drills are running, which is the limit; end one first"
            ));
        }
        Ok(())
    }
}
