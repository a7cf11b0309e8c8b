# Prometheus alerts. Each has a runbook in docs/runbooks. runbook_url is its path in this repository: prefix it with the URL at
# which you publish the docs. Scrape every daemon and give each target the label `mesh_region`, for example
#
#   scrape_configs:
#     - job_name: isthmus
#       static_configs:
#         - targets: [registry-1.eu.example:15014, registry-2.eu.example:15014, gateway-1.eu.example:15090]
#           labels: { mesh_region: eu }
#
# Do not use `region`: some metrics already have that label. /metrics listens on loopback by default.
groups:
  # Error budget burn rates. At 1, the budget lasts exactly its window.
  - name: isthmus-burn-rates
    rules:
      - record: objective:burn_rate:5m
        expr: 'sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[5m])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[5m])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
      - record: objective:burn_rate:30m
        expr: 'sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[30m])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[30m])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
      - record: objective:burn_rate:1h
        expr: 'sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[1h])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[1h])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
      - record: objective:burn_rate:6h
        expr: 'sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[6h])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[6h])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
      - record: objective:burn_rate:3d
        expr: 'sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[3d])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[3d])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
      - record: objective:budget_left:30d
        expr: '1 - sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_missed_total[30d])) / sum by (mesh_region, objective, limit_ms) (rate(isthmus_objective_requests_total[30d])) / max by (mesh_region, objective, limit_ms) (isthmus_objective_allowed)'
  - name: isthmus
    rules:
      - alert: IsthmusNoQuorum
        expr: 'max by (mesh_region) (isthmus_raft_has_quorum) == 0'
        for: 20s
        labels:
          severity: critical
        annotations:
          summary: 'region {{ $labels.mesh_region }} has no quorum and cannot commit changes'
          runbook_url: docs/runbooks/no-quorum.md
      - alert: IsthmusNodeDown
        expr: 'max by (mesh_region) (isthmus_raft_nodes_unreachable) > 0'
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: 'a registry node of region {{ $labels.mesh_region }} is unreachable from the leader'
          runbook_url: docs/runbooks/node-down.md
      - alert: IsthmusLeaderFlapping
        expr: 'max by (mesh_region) (changes(isthmus_raft_term[10m])) > 5'
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: 'region {{ $labels.mesh_region }} keeps electing new leaders'
          runbook_url: docs/runbooks/leader-flapping.md
      - alert: IsthmusSlowChanges
        expr: 'histogram_quantile(0.99, sum by (le, mesh_region) (rate(isthmus_raft_commit_seconds_bucket[5m]))) > 1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'changes in region {{ $labels.mesh_region }} take more than a second to commit'
          runbook_url: docs/runbooks/slow-changes.md
      - alert: IsthmusFederationLinkDown
        expr: 'max by (mesh_region, peer) (isthmus_federation_connected) == 0 and max by (mesh_region, peer) (isthmus_federation_peer) == 1'
        for: 30s
        labels:
          severity: warning
        annotations:
          summary: 'region {{ $labels.mesh_region }} is disconnected from region {{ $labels.peer }}'
          runbook_url: docs/runbooks/federation-link-down.md
      - alert: IsthmusFederationStale
        expr: 'min by (mesh_region, peer) (isthmus_federation_heard_age_seconds) > 300 and max by (mesh_region, peer) (isthmus_federation_peer) == 1'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'region {{ $labels.mesh_region }} has received no message from region {{ $labels.peer }} for {{ $value }} s'
          runbook_url: docs/runbooks/federation-stale.md
      - alert: IsthmusChangesLateAcrossRegions
        expr: 'histogram_quantile(0.99, sum by (le, mesh_region, peer) (rate(isthmus_federation_commit_to_imported_seconds_bucket[5m]))) > 5'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'updates from region {{ $labels.peer }} reach region {{ $labels.mesh_region }} late'
          runbook_url: docs/runbooks/changes-late-across-regions.md
      - alert: IsthmusCopiesDiffer
        expr: 'max by (mesh_region, copy) (isthmus_registry_diverged) == 1'
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: 'in region {{ $labels.mesh_region }} the copy {{ $labels.copy }} differs from its original'
          runbook_url: docs/runbooks/copies-differ.md
      - alert: IsthmusNoGateway
        expr: 'max by (mesh_region) (isthmus_registry_gateways_ready) == 0 and max by (mesh_region) (isthmus_registry_exports) > 0'
        for: 20s
        labels:
          severity: critical
        annotations:
          summary: 'region {{ $labels.mesh_region }} exports services but has no ready gateway'
          runbook_url: docs/runbooks/no-gateway.md
      - alert: IsthmusGatewayDown
        expr: 'max by (mesh_region) (isthmus_registry_gateways_ready) < max by (mesh_region) (max_over_time(isthmus_registry_gateways_ready[1h]))'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'region {{ $labels.mesh_region }} has fewer gateways than an hour ago'
          runbook_url: docs/runbooks/gateway-down.md
      - alert: IsthmusBudgetBurns
        expr: '(objective:burn_rate:1h > 14.4 and objective:burn_rate:5m > 14.4 and sum by (mesh_region, objective, limit_ms) (increase(isthmus_objective_missed_total[1h])) >= 5) or (objective:burn_rate:6h > 6 and objective:burn_rate:30m > 6 and sum by (mesh_region, objective, limit_ms) (increase(isthmus_objective_missed_total[6h])) >= 5)'
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: '{{ $labels.objective }} in region {{ $labels.mesh_region }} is burning its error budget at 6 times the sustainable rate or more'
          runbook_url: docs/runbooks/budget-burns.md
      - alert: IsthmusBudgetShrinks
        expr: 'objective:burn_rate:3d > 1 and objective:burn_rate:6h > 1 and sum by (mesh_region, objective, limit_ms) (increase(isthmus_objective_missed_total[3d])) >= 5'
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.objective }} in region {{ $labels.mesh_region }} is burning its error budget faster than the sustainable rate'
          runbook_url: docs/runbooks/budget-shrinks.md
      - alert: IsthmusServiceFailing
        expr: 'max by (mesh_region, service, region, cause) (isthmus_service_failing) == 1'
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'requests to {{ $labels.service }} fail: {{ $labels.cause }} in {{ $labels.region }}'
          runbook_url: docs/runbooks/service-failing.md
      - alert: IsthmusServiceDegraded
        expr: 'max by (mesh_region, service, region, cause) (isthmus_service_problem{cause!~"evacuated|multiple-active"}) == 1 unless max by (mesh_region, service, region, cause) (isthmus_service_failing) == 1'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.service }} is degraded: {{ $labels.cause }} in {{ $labels.region }}'
          runbook_url: docs/runbooks/service-degraded.md
      - alert: IsthmusMultipleActive
        expr: 'max by (mesh_region, service) (isthmus_service_problem{cause="multiple-active"}) == 1'
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: 'several endpoints of the single-active service {{ $labels.service }} pass their checks'
          runbook_url: docs/runbooks/multiple-active.md
      - alert: IsthmusRegionOut
        expr: 'sum by (mesh_region, region) (rate(isthmus_outbound_requests_total{code="failed"}[1m])) / sum by (mesh_region, region) (rate(isthmus_outbound_requests_total[1m])) > 0.5'
        for: 15s
        labels:
          severity: critical
        annotations:
          summary: 'more than half of the attempts from region {{ $labels.mesh_region }} to region {{ $labels.region }} fail'
          runbook_url: docs/runbooks/region-out.md
      - alert: IsthmusViewStale
        expr: 'max by (mesh_region, instance) (isthmus_view_age_seconds) > 120'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} has been disconnected from its registry for {{ $value }} s'
          runbook_url: docs/runbooks/view-stale.md
      - alert: IsthmusSubscriberLag
        expr: 'max by (mesh_region, instance) (isthmus_watch_subscriber_lag_seconds) > 30'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'a subscriber of {{ $labels.instance }} has not acknowledged an update for {{ $value }} s'
          runbook_url: docs/runbooks/subscriber-lag.md
      - alert: IsthmusCertificateNearExpiry
        expr: 'min by (mesh_region, instance) (isthmus_certificate_seconds_left) < 900 or min by (mesh_region, instance) (isthmus_registry_certificate_not_after_timestamp_seconds - time()) < 900'
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: 'the certificate of {{ $labels.instance }} expires in {{ $value }} s and was not renewed'
          runbook_url: docs/runbooks/certificate-near-expiry.md
      - alert: IsthmusIngressCertificateNearExpiry
        expr: 'min by (mesh_region, certificate) (isthmus_ingress_certificate_expiry_timestamp_seconds - time()) < 7 * 86400'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'the ingress certificate {{ $labels.certificate }} expires within 7 days'
          runbook_url: docs/runbooks/ingress-certificate-near-expiry.md
      - alert: IsthmusIngressCertificateInvalid
        expr: 'min by (mesh_region, instance, certificate) (isthmus_ingress_certificate_valid) == 0'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'the ingress {{ $labels.instance }} cannot load the certificate {{ $labels.certificate }}'
          runbook_url: docs/runbooks/ingress-certificate-invalid.md
      - alert: IsthmusAuthorityNearExpiry
        expr: 'min by (mesh_region) (isthmus_registry_authority_not_after_timestamp_seconds - time()) < 30 * 86400'
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: 'the issuing certificate of region {{ $labels.mesh_region }} expires in {{ $value }} s'
          runbook_url: docs/runbooks/authority-near-expiry.md
      - alert: IsthmusAuthorityUnavailable
        expr: 'sum by (mesh_region) (increase(isthmus_certificate_renew_failed_total[10m])) > 0'
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: 'workloads of region {{ $labels.mesh_region }} cannot renew their certificates'
          runbook_url: docs/runbooks/authority-unavailable.md
      - alert: IsthmusClockSkew
        expr: 'max by (mesh_region, instance) (abs(isthmus_registry_clock_timestamp_seconds - timestamp(isthmus_registry_clock_timestamp_seconds))) > 15 or max by (mesh_region, peer) (abs(isthmus_federation_clock_ahead_seconds)) > 15'
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: 'clocks differ by {{ $value }} s'
          runbook_url: docs/runbooks/clock-skew.md
      - alert: IsthmusDiskSlow
        expr: 'histogram_quantile(0.99, sum by (le, mesh_region, instance) (rate(isthmus_raft_sync_seconds_bucket[5m]))) > 0.1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'durable writes of {{ $labels.instance }} take {{ $value }} s'
          runbook_url: docs/runbooks/disk-slow.md
      - alert: IsthmusDiskNearlyFull
        expr: 'min by (mesh_region, instance) (isthmus_raft_disk_free_bytes / isthmus_raft_disk_reserve_bytes) < 4'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'the disk of {{ $labels.instance }} is nearly full'
          runbook_url: docs/runbooks/disk-nearly-full.md
      - alert: IsthmusDiskFull
        expr: 'min by (mesh_region, instance) (isthmus_raft_disk_free_bytes / isthmus_raft_disk_reserve_bytes) < 1'
        for: 10s
        labels:
          severity: critical
        annotations:
          summary: 'the disk of {{ $labels.instance }} is full and the node rejects writes'
          runbook_url: docs/runbooks/disk-full.md
      - alert: IsthmusMassLossHeld
        expr: 'max by (mesh_region) (isthmus_registry_endpoints_unverified) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'region {{ $labels.mesh_region }} has {{ $value }} unverified endpoints'
          runbook_url: docs/runbooks/mass-loss-held.md
      - alert: IsthmusQuotaRefusals
        expr: 'sum by (mesh_region, tenant) (rate(isthmus_quota_refused_total[5m])) > 1'
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: 'tenant {{ $labels.tenant }} is over its quota in region {{ $labels.mesh_region }}'
          runbook_url: docs/runbooks/quota-refusals.md
      - alert: IsthmusQueueFull
        expr: 'sum by (mesh_region, instance, queue) (increase(isthmus_queue_full_total[5m])) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: 'queue {{ $labels.queue }} of {{ $labels.instance }} is full'
          runbook_url: docs/runbooks/queue-full.md
      - alert: IsthmusMemoryNearLimit
        expr: 'max by (mesh_region, instance) (isthmus_cgroup_memory_usage_bytes / isthmus_cgroup_memory_limit_bytes) > 0.85'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its memory limit'
          runbook_url: docs/runbooks/memory-near-limit.md
      - alert: IsthmusConnectionsRefused
        expr: 'sum by (mesh_region, instance, listener) (increase(isthmus_accept_refused_total[5m])) > 0'
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: '{{ $labels.instance }} refuses connections: listener {{ $labels.listener }} is full'
          runbook_url: docs/runbooks/connections-refused.md
      - alert: IsthmusDrillTooLong
        expr: 'max by (mesh_region) (isthmus_registry_drill_age_seconds) > 3600'
        for: 0s
        labels:
          severity: warning
        annotations:
          summary: 'a failover drill has been running for more than an hour in region {{ $labels.mesh_region }}'
          runbook_url: docs/runbooks/drill-too-long.md
