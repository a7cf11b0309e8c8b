# Unit tests for the most important alerts: `promtool test rules alerts_test.yaml`.
rule_files: [alerts.yaml]
evaluation_interval: 10s
tests:
  # The region has a quorum if any node has a leader; the other nodes are then only partitioned.
  - interval: 10s
    input_series:
      - series: 'isthmus_raft_has_quorum{mesh_region="eu", instance="eu-1"}'
        values: '1x6 0x6'
      - series: 'isthmus_raft_has_quorum{mesh_region="eu", instance="eu-2"}'
        values: '0x12'
      - series: 'isthmus_raft_has_quorum{mesh_region="us", instance="us-1"}'
        values: '1x12'
    alert_rule_test:
      - eval_time: 1m
        alertname: IsthmusNoQuorum
      - eval_time: 2m
        alertname: IsthmusNoQuorum
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu}
            exp_annotations:
              summary: 'region eu has no quorum and cannot commit changes'
              runbook_url: docs/runbooks/no-quorum.md

  # The sidecar of pay grows to 90 % of its limit; that of web stays at half.
  - interval: 10s
    input_series:
      - series: 'isthmus_cgroup_memory_usage_bytes{mesh_region="eu", instance="pay-1"}'
        values: '500x6 900x12'
      - series: 'isthmus_cgroup_memory_limit_bytes{mesh_region="eu", instance="pay-1"}'
        values: '1000x19'
      - series: 'isthmus_cgroup_memory_usage_bytes{mesh_region="eu", instance="web-1"}'
        values: '500x19'
      - series: 'isthmus_cgroup_memory_limit_bytes{mesh_region="eu", instance="web-1"}'
        values: '1000x19'
    alert_rule_test:
      - eval_time: 90s
        alertname: IsthmusMemoryNearLimit
      - eval_time: 3m
        alertname: IsthmusMemoryNearLimit
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, instance: pay-1}
            exp_annotations:
              summary: 'pay-1 uses 90% of its memory limit'
              runbook_url: docs/runbooks/memory-near-limit.md

  # A hang makes requests fail for two minutes, and a failover then hides it. Each node reports it. A drill is no alert.
  - interval: 10s
    input_series:
      - series: 'isthmus_service_failing{mesh_region="eu", service="pay.shop", region="eu", cause="hanging", instance="eu-1"}'
        values: '1x12 stale'
      - series: 'isthmus_service_problem{mesh_region="eu", service="pay.shop", region="eu", cause="hanging", instance="eu-1"}'
        values: '1x24'
      - series: 'isthmus_service_problem{mesh_region="eu", service="pay.shop", region="eu", cause="hanging", instance="eu-2"}'
        values: '1x24'
      - series: 'isthmus_service_problem{mesh_region="eu", service="pay.shop", region="eu", cause="evacuated", instance="eu-1"}'
        values: '1x24'
    alert_rule_test:
      - eval_time: 2m
        alertname: IsthmusServiceFailing
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, service: pay.shop, region: eu, cause: hanging}
            exp_annotations:
              summary: 'requests to pay.shop fail: hanging in eu'
              runbook_url: docs/runbooks/service-failing.md
      - eval_time: 2m
        alertname: IsthmusServiceDegraded
      - eval_time: 4m
        alertname: IsthmusServiceFailing
      - eval_time: 4m
        alertname: IsthmusServiceDegraded
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, service: pay.shop, region: eu, cause: hanging}
            exp_annotations:
              summary: 'pay.shop is degraded: hanging in eu'
              runbook_url: docs/runbooks/service-degraded.md

  # Two writers have their own alert.
  - interval: 10s
    input_series:
      - series: 'isthmus_service_problem{mesh_region="eu", service="db.shop", region="us", cause="multiple-active"}'
        values: '1x12'
    alert_rule_test:
      - eval_time: 2m
        alertname: IsthmusServiceDegraded
      - eval_time: 2m
        alertname: IsthmusMultipleActive
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, service: db.shop}
            exp_annotations:
              summary: 'several endpoints of the single-active service db.shop pass their checks'
              runbook_url: docs/runbooks/multiple-active.md

  # Attempts from eu to us fail, those to eu itself do not.
  - interval: 10s
    input_series:
      - series: 'isthmus_outbound_requests_total{mesh_region="eu", region="us", service="pay.shop", code="2xx"}'
        values: '0+100x12 1200x12'
      - series: 'isthmus_outbound_requests_total{mesh_region="eu", region="us", service="pay.shop", code="failed"}'
        values: '0x12 0+100x12'
      - series: 'isthmus_outbound_requests_total{mesh_region="eu", region="eu", service="pay.shop", code="2xx"}'
        values: '0+100x24'
    alert_rule_test:
      - eval_time: 2m
        alertname: IsthmusRegionOut
      - eval_time: 4m
        alertname: IsthmusRegionOut
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, region: us}
            exp_annotations:
              summary: 'more than half of the attempts from region eu to region us fail'
              runbook_url: docs/runbooks/region-out.md

  # 2 % of the requests fail against a 0.1 % budget. The alert clears soon after the failures stop.
  - interval: 1m
    input_series:
      - series: 'isthmus_objective_requests_total{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0+1000x120'
      - series: 'isthmus_objective_missed_total{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0+20x60 1200x60'
      - series: 'isthmus_objective_allowed{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0.001x120'
    alert_rule_test:
      - eval_time: 1h
        alertname: IsthmusBudgetBurns
        exp_alerts:
          - exp_labels: {severity: critical, mesh_region: eu, objective: shop/pay, limit_ms: '0'}
            exp_annotations:
              summary: 'shop/pay in region eu is burning its error budget at 6 times the sustainable rate or more'
              runbook_url: docs/runbooks/budget-burns.md
      - eval_time: 1h25m
        alertname: IsthmusBudgetBurns
      - eval_time: 2h
        alertname: IsthmusBudgetShrinks
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, objective: shop/pay, limit_ms: '0'}
            exp_annotations:
              summary: 'shop/pay in region eu is burning its error budget faster than the sustainable rate'
              runbook_url: docs/runbooks/budget-shrinks.md

  # Four requests, all failed: too few to fire an alert.
  - interval: 1m
    input_series:
      - series: 'isthmus_objective_requests_total{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0x50 1 2 3 4x20'
      - series: 'isthmus_objective_missed_total{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0x50 1 2 3 4x20'
      - series: 'isthmus_objective_allowed{mesh_region="eu", objective="shop/pay", limit_ms="0"}'
        values: '0.001x80'
    alert_rule_test:
      - eval_time: 55m
        alertname: IsthmusBudgetBurns

  # The new version of shop/site is invalid, so the old one stays and has a day left. shop/wiki is fine.
  - interval: 1m
    input_series:
      - series: 'isthmus_ingress_certificate_valid{mesh_region="eu", instance="in-1", certificate="shop/site"}'
        values: '0x20'
      - series: 'isthmus_ingress_certificate_valid{mesh_region="eu", instance="in-1", certificate="shop/wiki"}'
        values: '1x20'
      - series: 'isthmus_ingress_certificate_expiry_timestamp_seconds{mesh_region="eu", instance="in-1", certificate="shop/site"}'
        values: '86400x20'
      - series: 'isthmus_ingress_certificate_expiry_timestamp_seconds{mesh_region="eu", instance="in-1", certificate="shop/wiki"}'
        values: '2592000x20'
    alert_rule_test:
      - eval_time: 15m
        alertname: IsthmusIngressCertificateNearExpiry
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, certificate: shop/site}
            exp_annotations:
              summary: 'the ingress certificate shop/site expires within 7 days'
              runbook_url: docs/runbooks/ingress-certificate-near-expiry.md
      - eval_time: 15m
        alertname: IsthmusIngressCertificateInvalid
        exp_alerts:
          - exp_labels: {severity: warning, mesh_region: eu, instance: in-1, certificate: shop/site}
            exp_annotations:
              summary: 'the ingress in-1 cannot load the certificate shop/site'
              runbook_url: docs/runbooks/ingress-certificate-invalid.md
