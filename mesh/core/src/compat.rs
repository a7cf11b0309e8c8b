//! Deprecated aliases for public items that were renamed or moved after release 0.3.0. Each alias points to the item to
//! use instead. Code in this workspace does not use them.
#![allow(
    deprecated,
    clippy::all,
    reason = "aliases keep the names and signatures that were released"
)]

pub(crate) mod model {
    #[deprecated]
    pub use {
        crate::model::compute_virtual_ips as virtual_ips, crate::model::infer_pod_owner as pod_owner,
        crate::model::is_virtual_address as is_virtual,
    };
}

pub(crate) mod input {
    #[deprecated]
    pub use {crate::input::decode_text as decode, crate::input::escape_chars as escape};
}

pub(crate) mod limits {
    #[deprecated]
    pub use crate::limits::NamedLimit as Limit;
}

pub(crate) mod quota {
    #[deprecated]
    pub use {
        crate::quota::CappedRateLimiter as Limiter, crate::quota::ConcurrencyLimiter as Places,
        crate::quota::GcraLimiter as Gcra, crate::quota::REPORTED_MAX as TOLD_MAX, crate::quota::ReportUrgency as Due,
        crate::quota::RequestLimitCounters as Counts, crate::quota::relaxed_cap as loosened,
    };
}

pub(crate) mod route {
    #[deprecated]
    pub use {
        crate::route::CandidateRank as Rank, crate::route::ClientAttributes as Client,
        crate::route::EgressRoutes as Outsides, crate::route::EgressRoutesCache as OutsidesCache,
        crate::route::EndpointArrival as Seen, crate::route::EndpointPath as Via,
        crate::route::ExcludedEndpoint as Excluded, crate::route::ExplanationRow as Row,
        crate::route::FailoverPlan as Plan, crate::route::HealthObservations as Evidence,
        crate::route::HealthState as Standing, crate::route::LocalityTier as Tier, crate::route::MeshHostName as Name,
        crate::route::NoObservations as NoEvidence, crate::route::ObjectReviewer as Reviewer,
        crate::route::PlanAvailability as Level, crate::route::RampConfig as Pace, crate::route::RankReason as Reason,
        crate::route::RecoveryState as Returning, crate::route::RouteCandidate as Candidate,
        crate::route::RouteDecision as Decision, crate::route::RouteEntry as Entry,
        crate::route::RouteExplanation as Explanation, crate::route::RouteQuery as Query,
        crate::route::RouteSource as Source, crate::route::RouteTable as Table, crate::route::RouteTarget as Target,
        crate::route::SampleRequest as Question, crate::route::SampleRequestError as QuestionError,
        crate::route::TierCapacity as Carry, crate::route::TierRecoveryTracker as TierMemory,
        crate::route::build_plan as plan, crate::route::distribute_traffic as spread,
        crate::route::explain_ineffective as stalled, crate::route::explain_routing as explain,
        crate::route::find_competing_router as rival, crate::route::find_effective_policy as policy,
        crate::route::find_route_conflicts as conflicts, crate::route::find_subset as subset,
        crate::route::group_ready_endpoints as usable_by_tier, crate::route::has_local_override as is_overruled,
        crate::route::review_object as review, crate::route::sort_peer_regions as peer_order,
    };
}

pub(crate) mod route_eject {
    #[deprecated]
    pub use {
        crate::route::eject::EjectionConfig as Limits, crate::route::eject::FailureKind as Fault,
        crate::route::eject::MonotonicTime as Elapsed, crate::route::eject::OutlierDetector as Health,
    };
}

pub(crate) mod route_matcher {
    #[deprecated]
    pub use {
        crate::route::MeshHostName as Name, crate::route::RouteTarget as Target,
        crate::route::matcher::may_be_external as may_be_outside, crate::route::matcher::parse_host_name as read_name,
        crate::route::matcher::resolve_target as resolve,
    };
}

pub(crate) mod route_pick {
    #[deprecated]
    pub use {
        crate::route::pick::AliasTable as Draw, crate::route::pick::pick_weighted as by_weight,
        crate::route::pick::power_of_two_choices as two_choices, endpoint_cost as cost, update_peak_ewma as peak_ewma,
    };

    #[deprecated = "use `EndpointLoad`"]
    pub const LATENCY_UNKNOWN_US: f64 = 1_000.0;

    #[deprecated = "use `EndpointLoad`"]
    pub fn update_peak_ewma(previous_us: f64, since_previous: std::time::Duration, sample_us: f64) -> f64 {
        let keep = (-since_previous.as_secs_f64() / 10.0).exp();
        sample_us.max(previous_us * keep + sample_us * (1.0 - keep))
    }

    #[deprecated = "use `EndpointLoad`"]
    pub fn endpoint_cost(latency_us: f64, in_flight: u32, weight: f64) -> f64 {
        latency_us.max(1.0) * (f64::from(in_flight) + 1.0) / weight.max(1e-6)
    }
}

pub(crate) mod route_outcome;

pub(crate) mod route_rendezvous {
    #[deprecated]
    pub use {
        crate::route::rendezvous::hash_to_fraction as die, crate::route::rendezvous::rendezvous_score as bid,
        crate::route::rendezvous::stable_hash as hash,
    };
}

pub(crate) mod rules_isthmus_rollout {
    #[deprecated]
    pub use {
        crate::rules::RolloutSpec as Rollout, crate::rules::rollout::BreachAction as OnBreach,
        crate::rules::rollout::CanaryTraffic as Share, crate::rules::rollout::LatencyObjective as Latency,
        crate::rules::rollout::ObjectiveResult as Verdict, crate::rules::rollout::RolloutInstruction as Order,
        crate::rules::rollout::RolloutObjectives as Objectives, crate::rules::rollout::RolloutPhase as Phase,
        crate::rules::rollout::RolloutProgress as Progress, crate::rules::rollout::RolloutSplit as Split,
        crate::rules::rollout::RolloutStep as Step, crate::rules::rollout::build_order_object as order_object,
    };
}

pub(crate) mod rules_istio_telemetry {
    #[deprecated]
    pub use {
        crate::rules::telemetry::AccessLogFilter as Logged, crate::rules::telemetry::IstioMetric as Metric,
        crate::rules::telemetry::ReporterSide as Side, crate::rules::telemetry::ReportingSettings as Reporting,
        crate::rules::telemetry::SpanTagSource as Tag, crate::rules::telemetry::TelemetrySpec as Telemetry,
        crate::rules::telemetry::parse_collector_uri as collector,
    };
}

pub(crate) mod rules_unreadable {
    #[deprecated]
    pub use {
        crate::rules::unreadable::UnreadableFallback as Fallback,
        crate::rules::unreadable::UnreadableStatus as Unreadable,
        crate::rules::unreadable::annotate_last_good as last_good,
        crate::rules::unreadable::describe_unreadable as describe,
        crate::rules::unreadable::fail_closed_object as fail_closed,
        crate::rules::unreadable::sanitize_reason as printable,
    };
}

pub(crate) mod spiffe_jwt {
    #[deprecated]
    pub use crate::spiffe::jwt::JwtError as Bad;
}

#[cfg(any(test, feature = "testing"))]
pub(crate) mod spiffe_jwt_testing {
    #[deprecated]
    pub use crate::spiffe::jwt::testing::TestJwtSigner as Signer;
}

pub(crate) mod spiffe_sni {
    #[deprecated]
    pub use crate::spiffe::MeshSni as Sni;
}

pub(crate) mod spiffe_system {
    #[deprecated]
    pub use {
        crate::spiffe::SystemRole as Role, crate::spiffe::system::gateway_id as gateway,
        crate::spiffe::system::operator_id as operator, crate::spiffe::system::parse_system_role as role,
        crate::spiffe::system::registry_id as registry,
    };
}

pub(crate) mod traffic {
    #[deprecated]
    pub use {
        crate::traffic::BUCKET_COUNT as CLASSES, crate::traffic::LatencyHistogram as Times,
        crate::traffic::RequestStats as Counts, crate::traffic::TrafficBucket as Slot,
        crate::traffic::TrafficCallee as Callee, crate::traffic::TrafficCaller as Caller,
        crate::traffic::TrafficEdge as Edge, crate::traffic::bucket_index as class,
        crate::traffic::decode_report as heard, crate::traffic::encode_report as told,
    };
}

pub(crate) mod traffic_budget {
    #[deprecated]
    pub use {
        crate::traffic::budget::BURN_WINDOWS as SPANS, crate::traffic::budget::BudgetStatus as Standing,
        crate::traffic::budget::BudgetWindow as Span, crate::traffic::budget::BurnSeverity as Pace,
        crate::traffic::budget::merge_objectives as add,
    };
}

pub(crate) mod traffic_guard {
    #[deprecated]
    pub use {
        crate::traffic::guard::BASELINE_WINDOWS as BEFORE, crate::traffic::guard::CHECK_INTERVAL as LOOK_EVERY,
        crate::traffic::guard::DrillGuard as Guard, crate::traffic::guard::GuardBreach as Breach,
        crate::traffic::guard::NO_DATA_TIMEOUT as BLIND_MAX, crate::traffic::guard::StatsByService as Services,
        crate::traffic::guard::find_breach as breach, crate::traffic::guard::sum_by_service as services,
    };
}

pub(crate) mod traffic_sight {
    #[deprecated]
    pub use {
        crate::traffic::sight::matches_tap as is_wanted, crate::traffic::sight::sanitize_text as tellable,
        crate::traffic::sight::sanitize_to_string as told_text,
        crate::traffic::sight::validate_tapped_request as check,
    };
}

pub(crate) mod yaml {
    #[deprecated]
    pub use {
        crate::yaml::YamlDocument as Document, crate::yaml::YamlPart as Part, crate::yaml::YamlReader as Reader,
        crate::yaml::read_documents as read,
    };
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::AccessDecision {
    #[deprecated = "use `denial_reason`"] pub fn refusal(self) -> Option<crate::access::DecisionReason> { Self::denial_reason(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::AccessPolicies {
    #[deprecated = "use `for_each_limit`"] pub fn limits(&self, call: &crate::rules::access::AccessRequest<'_>, count: impl FnMut((&std::sync::Arc<str>, &std::sync::Arc<crate::rules::access::RequestLimitSpec>), &str, crate::rules::access::DescriptorLimit)) { Self::for_each_limit(self, call, count) }
    #[deprecated = "use `priority`"] pub fn rank(&self, call: &crate::rules::access::AccessRequest<'_>) -> Option<crate::rules::access::PriorityClass> { Self::priority(self, call) }
    #[deprecated = "use `evaluate`"] pub fn judge(&self, call: &crate::rules::access::AccessRequest<'_>) -> crate::access::AccessDecision { Self::evaluate(self, call) }
    #[deprecated = "use `is_allowed_without_notes`"] pub fn passes(&self, call: &crate::rules::access::AccessRequest<'_>) -> bool { Self::is_allowed_without_notes(self, call) }
    #[deprecated = "use `audit_notes`"] pub fn notes(&self, call: &crate::rules::access::AccessRequest<'_>) -> Vec<crate::access::AuditNote> { Self::audit_notes(self, call) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::AccessPrediction {
    #[deprecated = "use `code`"] pub fn word(&self) -> &'static str { Self::code(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::Authorizer {
    #[deprecated = "use `predict`"] pub fn answer(&self, call: &crate::rules::access::AccessRequest<'_>) -> crate::access::AccessPrediction { Self::predict(self, call) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::EffectiveMtlsModes {
    #[deprecated = "use `for_port`"] pub fn of(&self, port: u16) -> Option<&(crate::rules::access::MtlsMode, std::sync::Arc<str>)> { Self::for_port(self, port) }
    #[deprecated = "use `plaintext_denial`"] pub fn refusal(&self, call: &crate::rules::access::AccessRequest<'_>) -> Option<crate::access::DecisionReason> { Self::plaintext_denial(self, call) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::access::PolicyWorkload {
    #[deprecated = "use `from_endpoint`"] pub fn of(endpoint: &crate::model::Endpoint) -> Self { Self::from_endpoint(endpoint) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::Endpoint {
    #[deprecated = "use `intern`"] pub fn share(&mut self, texts: &mut crate::model::StringInterner) { Self::intern(self, texts) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::ExportAudience {
    #[deprecated = "use `without_regions`"] pub fn without(self, removed: &std::collections::BTreeSet<crate::model::RegionId>, peers: impl Iterator<Item = crate::model::RegionId>) -> Self { Self::without_regions(self, removed, peers) }
    #[deprecated = "use `union`"] pub fn with(self, other: &Self) -> Self { Self::union(self, other) }
    #[deprecated = "use `intersection`"] pub fn common(self, other: Self) -> Self { Self::intersection(self, other) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::PodAddresses {
    #[deprecated = "use `is_local`"] pub fn is_near(&self, endpoint: &crate::model::Endpoint) -> bool { Self::is_local(self, endpoint) }
    #[deprecated = "use `addresses_for`"] pub fn of(&self, endpoint: &crate::model::Endpoint) -> Vec<std::net::IpAddr> { Self::addresses_for(self, endpoint) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::ServiceName {
    #[deprecated = "use `intern`"] pub fn share(&mut self, texts: &mut crate::model::StringInterner) { Self::intern(self, texts) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::StringInterner {
    #[deprecated = "use `intern`"] pub fn share(&mut self, text: &mut std::sync::Arc<str>) { Self::intern(self, text) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::Timestamp {
    #[deprecated = "use `minus`"] pub fn before(self, by: std::time::Duration) -> Self { Self::minus(self, by) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::quota::CappedRateLimiter {
    #[deprecated = "use `with_shared_burst`"] pub fn sharing_burst(quota: crate::model::TenantQuota) -> Self { Self::with_shared_burst(quota) }
    #[deprecated = "use `relax_cap`"] pub fn tick(&self, now: std::time::Duration) { Self::relax_cap(self, now) }
    #[deprecated = "use `set_quota`"] pub fn limit(&self, quota: crate::model::TenantQuota, now: std::time::Duration) { Self::set_quota(self, quota, now) }
    #[deprecated = "use `set_cap`"] pub fn cap(&self, cap: Option<f64>, now: std::time::Duration) { Self::set_cap(self, cap, now) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::quota::ConcurrencyLimiter {
    #[deprecated = "use `try_acquire`"] pub fn take(&mut self, name: &str, limit: u32, now: std::time::Duration) -> Option<std::sync::Arc<str>> { Self::try_acquire(self, name, limit, now) }
    #[deprecated = "use `release`"] pub fn leave(&mut self, name: &std::sync::Arc<str>) { Self::release(self, name) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::quota::GcraLimiter {
    #[deprecated = "use `set_rate`"] pub fn set(&self, rate_per_second: f64, burst: f64, now: std::time::Duration) { Self::set_rate(self, rate_per_second, burst, now) }
    #[deprecated = "use `refund`"] pub fn give_back(&self) { Self::refund(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::quota::RequestLimitCounters {
    #[deprecated = "use `report_urgency`"] pub fn due(&self) -> Option<crate::quota::ReportUrgency> { Self::report_urgency(self) }
    #[deprecated = "use `take_reports`"] pub fn report(&self, now: std::time::Duration) -> Vec<proto::registry::v1::Limited> { Self::take_reports(self, now) }
    #[deprecated = "use `try_admit`"] pub fn add(&self, arg1: (&str, &str), name: &str, limit: crate::rules::access::DescriptorLimit, now: std::time::Duration) -> (Result<(), std::time::Duration>, bool) { Self::try_admit(self, arg1, name, limit, now) }
    #[deprecated = "use `set_cap`"] pub fn cap(&self, name: u64, cap: Option<f64>, now: std::time::Duration) { Self::set_cap(self, name, cap, now) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::EgressRoutes {
    #[deprecated = "use `depends_on_server_name`"] pub fn depends_on_name(&self, port: u16) -> bool { Self::depends_on_server_name(self, port) }
    #[deprecated = "use `match_rule`"] pub fn timeout(&self, route: &crate::route::ExternalRoute, request: &crate::rules::RequestAttributes<'_>) -> Option<std::time::Duration> { Self::match_rule(self, route, request)?.timeout }
    #[deprecated = "use `check_allowed`"] pub fn permit(&self, host: &str, port: u16, now: crate::model::Timestamp) -> Result<(), &crate::model::ObjectId> { Self::check_allowed(self, host, port, now) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::RampConfig {
    #[deprecated = "use `fraction_at`"] pub fn rise(&self, age: std::time::Duration) -> f64 { Self::fraction_at(self, age) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::RecoveryState {
    #[deprecated = "use `health_state`"] pub fn standing(&self, now: crate::route::eject::MonotonicTime, pace: &crate::route::RampConfig) -> crate::route::HealthState { Self::health_state(self, now, pace) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::RouteEntry {
    #[deprecated = "use `describe_rule`"] pub fn outline(&self) -> String { Self::describe_rule(self) }
    #[deprecated = "use `describe_action`"] pub fn what(&self) -> String { Self::describe_action(self) }
    #[deprecated = "use `pick_backend`"] pub fn pick(&self, draw: f64) -> Option<(&crate::rules::RouteBackend, Option<&crate::route::RouteTarget>)> { Self::pick_backend(self, draw) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::RouteTable {
    #[deprecated = "use `describe_rules`"] pub fn outline(&self, protocol: crate::model::Protocol) -> Vec<String> { Self::describe_rules(self, protocol) }
    #[deprecated = "use `undefined_subset`"] pub fn awaited(&self) -> Option<(&crate::route::RouteEntry, &crate::rules::RouteDestination)> { Self::undefined_subset(self) }
    #[deprecated = "use `should_keep_previous`"] pub fn yields_to(&self, last: &Self, view: &crate::view::View, client: &crate::route::ClientAttributes) -> bool { Self::should_keep_previous(self, last, view, client) }
    #[deprecated = "use `needs_sni`"] pub fn asks_for_names(&self) -> bool { Self::needs_sni(self) }
    #[deprecated = "use `referenced_services`"] pub fn leads_to(&self) -> std::collections::BTreeSet<&crate::model::ServiceName> { Self::referenced_services(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::SampleRequest {
    #[deprecated = "use `attributes`"] pub fn asked(&self) -> crate::rules::RequestAttributes<'_> { Self::attributes(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::TierKey {
    #[deprecated = "use `between`"] pub fn of(locality: &crate::model::Locality, source: &crate::model::Locality) -> Self { Self::for_localities(locality, source) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::TierRecoveryTracker {
    #[deprecated = "use `expire_recoveries`"] pub fn settle(&mut self, now: crate::route::eject::MonotonicTime, pace: &crate::route::RampConfig) -> bool { Self::expire_recoveries(self, now, pace) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::eject::OutlierDetector {
    #[deprecated = "use `has_no_errors`"] pub fn is_clean(&self) -> bool { Self::has_no_errors(self) }
    #[deprecated = "use `record_probe_failure`"] pub fn trial_failed(&mut self, now: crate::route::eject::MonotonicTime, jitter: f64, config: &crate::route::eject::EjectionConfig) { Self::record_probe_failure(self, now, jitter, config) }
    #[deprecated = "use `record_probe_success`"] pub fn trial_succeeded(&mut self, now: crate::route::eject::MonotonicTime) { Self::record_probe_success(self, now) }
    #[deprecated = "use `is_probe_due`"] pub fn trial_due(&self, now: crate::route::eject::MonotonicTime) -> bool { Self::is_probe_due(self, now) }
    #[deprecated = "use `slow_starting`"] pub fn fresh(now: crate::route::eject::MonotonicTime) -> Self { Self::slow_starting(now) }
    #[deprecated = "use `recovering`"] pub fn returning(now: crate::route::eject::MonotonicTime) -> Self { Self::recovering(now) }
    #[deprecated = "use `record_success`"] pub fn succeeded(&mut self) { Self::record_success(self) }
    #[deprecated = "use `record_failure`"] pub fn failed(&mut self, now: crate::route::eject::MonotonicTime, failure: crate::route::eject::FailureKind, others: bool, jitter: f64, config: &crate::route::eject::EjectionConfig) -> bool { Self::record_failure(self, now, failure, others, jitter, config) }
    #[deprecated = "use `record_last_resort_success`"] pub fn proved(&mut self, now: crate::route::eject::MonotonicTime, began: crate::route::eject::MonotonicTime, pace: &crate::route::RampConfig) { Self::record_last_resort_success(self, now, began, pace) }
    #[deprecated = "use `is_ejected`"] pub fn is_out(&self) -> bool { Self::is_ejected(self) }
    #[deprecated = "use `health_state`"] pub fn standing(&self, now: crate::route::eject::MonotonicTime, pace: &crate::route::RampConfig) -> crate::route::HealthState { Self::health_state(self, now, pace) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::route::pick::AliasTable {
    #[deprecated = "use `sample`"] pub fn at(&self, random: f64) -> Option<usize> { Self::sample(self, random) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::BasisPoints {
    #[deprecated = "use `includes`"] pub fn takes(self, draw: f64) -> bool { Self::includes(self, draw) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::EgressAllowRule {
    #[deprecated = "use `matches`"] pub fn has(&self, host: &str, port: u16) -> bool { Self::matches(self, host, port) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::FindingCollector {
    #[deprecated = "use `has_errors`"] pub fn has_refused(&self) -> bool { Self::has_errors(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::IpRange {
    #[deprecated = "use `contains`"] pub fn takes(&self, address: std::net::IpAddr) -> bool { Self::contains(self, address) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::ObjectOwner {
    #[deprecated = "use `classify`"] pub fn of(object: &serde_json::Value) -> Self { Self::classify(object) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::ParsedObject {
    #[deprecated = "use `parse`"] pub fn of(object: crate::model::ConfigObject) -> Self { Self::parse(object) }
    #[deprecated = "use `creation_order`"] pub fn age(&self) -> (crate::model::Timestamp, &crate::model::ObjectId) { Self::creation_order(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::PortTrafficPolicies {
    #[deprecated = "use `merge_over`"] pub fn over(&self, below: &crate::rules::TrafficPolicy, port: u16) -> crate::rules::TrafficPolicy { Self::merge_over(self, below, port) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::RecordSpec {
    #[deprecated = "use `to_object`"] pub fn object(&self) -> serde_json::Value { Self::to_object(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::RouteMatch {
    #[deprecated = "use `matches`"] pub fn takes(&self, request: &crate::rules::RequestAttributes<'_>) -> bool { Self::matches(self, request) }
    #[deprecated = "use `matches_everything`"] pub fn is_for_all(&self) -> bool { Self::matches_everything(self) }
    #[deprecated = "use `specificity`"] pub fn rank(&self) -> impl Ord + use<> { Self::specificity(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::RouteRule {
    #[deprecated = "use `destination_hosts`"] pub fn leads_to(&self) -> impl Iterator<Item = &crate::rules::RuleHost> { Self::destination_hosts(self) }
    #[deprecated = "use `describe_action`"] pub fn way(&self, missing: impl Fn(usize) -> bool) -> String { Self::describe_action(self, missing) }
    #[deprecated = "use `describe_policies`"] pub fn extras(&self) -> Vec<String> { Self::describe_policies(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::HeaderChanges {
    #[deprecated = "use `apply_to_request` or `apply_to_response`"] pub fn apply(&self, headers: &mut http::HeaderMap) { self.apply_literals(headers); }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::RouteSet {
    #[deprecated = "use `applies_to`"] pub fn are_for(&self, protocol: crate::model::Protocol) -> bool { Self::applies_to(self, protocol) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::ServiceEntrySpec {
    #[deprecated = "use `is_assignable_address`"] pub fn may_take(address: std::net::IpAddr) -> bool { Self::is_assignable_address(address) }
    #[deprecated = "use `upstream_addresses`"] pub fn places(&self, host: &str, port: u16) -> Vec<(String, u16)> { Self::upstream_addresses(self, host, port) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::Spec {
    #[deprecated = "use `destination_rule`"] pub fn destinations(&self) -> Option<&crate::rules::DestinationRuleSpec> { Self::destination_rule(self) }
    #[deprecated = "use `inbound_selector`"] pub fn guarded(&self) -> Option<&crate::model::Labels> { Self::inbound_selector(self) }
    #[deprecated = "use `required_exports`"] pub fn travels_with(&self) -> Option<Vec<crate::model::ServiceName>> { Self::required_exports(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::StringMatcher {
    #[deprecated = "use `host_name`"] pub fn name(host: &crate::rules::RuleHost) -> Self { Self::host_name(host) }
    #[deprecated = "use `unanchored_regex`"] pub fn finder(text: &str) -> Result<Self, String> { Self::unanchored_regex(text) }
    #[deprecated = "use `matches`"] pub fn takes(&self, text: Option<&str>) -> bool { Self::matches(self, text) }
    #[deprecated = "use `matches_ignore_case`"] pub fn takes_any_case(&self, text: &str) -> bool { Self::matches_ignore_case(self, text) }
    #[deprecated = "use `rewritable_prefix`"] pub fn beginning(&self) -> Option<&str> { Self::rewritable_prefix(self) }
    #[deprecated = "use `literal_prefix`"] pub fn literal(&self) -> Option<&str> { Self::literal_prefix(self) }
    #[deprecated = "use `specificity`"] pub fn rank(&self) -> (u8, usize) { Self::specificity(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::TrafficKind {
    #[deprecated = "use `for_protocol`"] pub fn of(protocol: crate::model::Protocol) -> Self { Self::for_protocol(protocol) }
    #[deprecated = "use `applies_to`"] pub fn is_on(self, protocol: crate::model::Protocol) -> bool { Self::applies_to(self, protocol) }
    #[deprecated = "use `describe_rejection`"] pub fn refused(self, status: http::StatusCode) -> String { Self::describe_rejection(self, status) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::access::JwtClaims {
    #[deprecated = "use `nested_claim`"] pub fn value(&self, keys: &[Box<str>]) -> Option<&serde_json::Value> { Self::nested_claim(self, keys) }
    #[deprecated = "use `with_space_delimited`"] pub fn with_spaced(self, space_delimited: &[Box<[Box<str>]>]) -> Self { Self::with_space_delimited(self, space_delimited) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::access::PriorityClass {
    #[deprecated = "use `concurrency_limit`"] pub fn concurrent(&self) -> Option<u32> { Self::concurrency_limit(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::rollout::RolloutInstruction {
    #[deprecated = "use `NAMES`"] pub const WORDS: [(&str, Self); 4] = Self::NAMES;
    #[deprecated = "use `as_str`"] pub fn word(self) -> &'static str { Self::as_str(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::rollout::RolloutObjectives {
    #[deprecated = "use `evaluate`"] pub fn judge(&self, counts: &crate::traffic::RequestStats) -> crate::rules::rollout::ObjectiveResult { Self::evaluate(self, counts) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::rollout::RolloutPhase {
    #[deprecated = "use `as_str`"] pub fn word(self) -> &'static str { Self::as_str(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::rollout::RolloutProgress {
    #[deprecated = "use `to_object`"] pub fn object(&self, namespace: &crate::model::Namespace, name: &str) -> serde_json::Value { Self::to_object(self, namespace, name) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::telemetry::ReportingSettings {
    #[deprecated = "use `is_enabled`"] pub fn shows(&self, metric: crate::rules::telemetry::IstioMetric) -> bool { Self::is_enabled(self, metric) }
    #[deprecated = "use `has_enabled_metrics`"] pub fn shows_any(&self) -> bool { Self::has_enabled_metrics(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::telemetry::TelemetrySpec {
    #[deprecated = "use `for_workload`"] pub fn of(view: &crate::view::View, namespace: &crate::model::Namespace, labels: &crate::model::Labels) -> Self { Self::for_workload(view, namespace, labels) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::rules::unreadable::UnreadableFallback {
    #[deprecated = "use `from_annotations`"] pub fn of(body: &serde_json::Value) -> Option<Self> { Self::from_annotations(body) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::spiffe::SpiffeId {
    #[deprecated = "use `intern`"] pub fn share(&mut self, texts: &mut crate::model::StringInterner) { Self::intern(self, texts) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::spiffe::jwt::KeySet {
    #[deprecated = "use `parse`"] pub fn read(json: &[u8]) -> Option<Self> { Self::parse(json) }
}

#[doc(hidden)]
#[rustfmt::skip]
#[cfg(any(test, feature = "testing"))]
impl crate::spiffe::jwt::testing::TestJwtSigner {
    #[deprecated = "use `jwks`"] pub fn set(&self) -> String { Self::jwks(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::LatencyHistogram {
    #[deprecated = "use `add_to_bucket`"] pub fn put(&mut self, bucket: u16, count: u32) { Self::add_to_bucket(self, bucket, count) }
    #[deprecated = "use `merge`"] pub fn add(&mut self, other: &Self) { Self::merge(self, other) }
    #[deprecated = "use `buckets`"] pub fn classes(&self) -> impl ExactSizeIterator<Item = (u16, u32)> { Self::buckets(self) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::RequestStats {
    #[deprecated = "use `slo_misses`"] pub fn missed(&self, limit: Option<std::time::Duration>) -> u64 { Self::slo_misses(self, limit) }
    #[deprecated = "use `success_rate`"] pub fn success(&self) -> f64 { Self::success_rate(self) }
    #[deprecated = "use `merge`"] pub fn add(&mut self, other: &Self) { Self::merge(self, other) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::TrafficBucket {
    #[deprecated = "use `merge`"] pub fn add(&mut self, other: &Self) { Self::merge(self, other) }
    #[deprecated = "use `to_proto`"] pub fn shown(&self) -> proto::admin::v1::TrafficSlot { Self::to_proto(self) }
    #[deprecated = "use `from_proto`"] pub fn read(message: &proto::admin::v1::TrafficSlot) -> Result<Self, crate::model::WireError> { Self::from_proto(message) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::TrafficCaller {
    #[deprecated = "use `from_wire`"] pub fn read(text: &str) -> Result<Self, crate::model::WireError> { Self::from_wire(text) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::TrafficEdge {
    #[deprecated = "use `to_proto`"] pub fn shown(&self, counts: &crate::traffic::RequestStats) -> proto::registry::v1::Traffic { Self::to_proto(self, counts) }
    #[deprecated = "use `from_proto`"] pub fn read(message: &proto::registry::v1::Traffic) -> Result<(Self, crate::traffic::RequestStats), crate::model::WireError> { Self::from_proto(message) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::budget::BudgetStatus {
    #[deprecated = "use `evaluate`"] pub fn of(target: f64, spans: &[crate::traffic::budget::BudgetWindow], known: std::time::Duration) -> Self { Self::evaluate(target, spans, known) }
    #[deprecated = "use `time_to_exhaustion`"] pub fn ends_in(&self, whole: std::time::Duration) -> Option<std::time::Duration> { Self::time_to_exhaustion(self, whole) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::traffic::guard::DrillGuard {
    #[deprecated = "use `for_all_services`"] pub fn of_all(name: String, percent: f64, limit: Option<std::time::Duration>) -> Self { Self::for_all_services(name, percent, limit) }
    #[deprecated = "use `already_violating`"] pub fn broken<'a>(&'a self, before: &'a [crate::traffic::guard::StatsByService]) -> impl Iterator<Item = &'a str> { Self::already_violating(self, before) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::view::ServiceEntry {
    #[deprecated = "use `subset`"] pub fn part(&self, labels: &crate::model::Labels) -> Self { Self::subset(self, labels) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::view::View {
    #[deprecated = "use `service_by_virtual_ip`"] pub fn service_at(&self, address: std::net::IpAddr) -> Option<&crate::model::ServiceName> { Self::service_by_virtual_ip(self, address) }
    #[deprecated = "use `selector_by_cluster_ip`"] pub fn selector_at(&self, address: std::net::IpAddr) -> Option<&crate::rules::ServiceSelectorSpec> { Self::selector_by_cluster_ip(self, address) }
    #[deprecated = "use `with_update`"] pub fn updated(&self, update: crate::model::CatalogUpdate) -> Self { Self::with_update(self, update) }
    #[deprecated = "use `cursor`"] pub fn held(&self) -> crate::model::Cursor { Self::cursor(self) }
    #[deprecated = "use `has_same_routing_context`"] pub fn has_same_surroundings(&self, other: &Self) -> bool { Self::has_same_routing_context(self, other) }
    #[deprecated = "use `with_coverage`"] pub fn covering(self, coverage: crate::view::EndpointCoverage) -> Self { Self::with_coverage(self, coverage) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl<'a> crate::rules::SpecField<'a> {
    #[deprecated = "use `warn_keep_checking`"] pub fn warn_only(&self, text: impl Into<String>) { Self::warn_keep_checking(self, text) }
    #[deprecated = "use `integer`"] pub fn whole<T: TryFrom<i64>>(&self) -> Option<T> { Self::integer::<T>(self) }
    #[deprecated = "use `integer_in`"] pub fn whole_in<T>(&self, range: std::ops::RangeInclusive<T>) -> Option<T> where T: TryFrom<i64> + PartialOrd + std::fmt::Display { Self::integer_in::<T>(self, range) }
    #[deprecated = "use `nonzero_duration`"] pub fn some_time(&self) -> Option<std::time::Duration> { Self::nonzero_duration(self) }
    #[deprecated = "use `mark_all_read`"] pub fn take_whole(&self) { Self::mark_all_read(self) }
    #[deprecated = "use `reject`"] pub fn refuse(&self, text: impl Into<String>) { Self::reject(self, text) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::model::Labels {
    #[deprecated = "use `share_allocation`"] pub fn share(&mut self, other: &Self) { Self::share_allocation(self, other) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::spiffe::TrustDomain {
    #[deprecated = "use `workload_id`"] pub fn workload(&self, namespace: &crate::model::Namespace, account: &crate::model::ServiceAccount) -> crate::spiffe::SpiffeId { Self::workload_id(self, namespace, account) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl crate::yaml::YamlReader {
    #[deprecated = "use `parse_objects`"] pub fn objects(&mut self, text: &str) -> Result<Vec<crate::yaml::YamlDocument>, crate::yaml::YamlError> { Self::parse_objects(self, text) }
    #[deprecated = "use `parse_parts`"] pub fn parts<'a>(&mut self, text: &'a str) -> impl Iterator<Item = Result<crate::yaml::YamlPart<'a>, crate::yaml::YamlError>> { Self::parse_parts(self, text) }
}

#[doc(hidden)]
#[rustfmt::skip]
impl<'a> crate::access::WorkloadIndex<'a> {
    #[deprecated = "use `check_selector`"] pub fn check(&self, parsed: &'a crate::rules::ParsedObject) -> Option<crate::rules::FieldFinding> { Self::check_selector(self, parsed) }
}
