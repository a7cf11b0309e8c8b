# Isthmus CRDs. They are ordinary templates, so that upgrades add new fields. Helm keeps them on uninstall, because deleting a CRD
# deletes all its objects. Tests in kubernetes/src/controller/rules/tests.rs compare the fields with those that the parsers read.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: egresspolicies.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: EgressPolicy, listKind: EgressPolicyList, plural: egresspolicies, singular: egresspolicy, shortNames: [egress]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Default, type: string, jsonPath: .spec.default}
        - {name: Open Until, type: string, jsonPath: .spec.openUntil}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Controls which hosts outside the mesh a namespace's workloads may call.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [default]
              properties:
                default:
                  description: The action for requests to all other hosts.
                  type: string
                  enum: [deny, allow]
                allow:
                  description: Hosts (port optional), IP addresses and CIDR blocks, such as api.example.com:443 or 10.0.0.0/8.
                  type: array
                  items: {type: string}
                gateway:
                  description: The egress gateway that carries all allowed traffic, such as egress-gateway.isthmus-egress.
                  type: string
                openUntil:
                  description: Emergency override that allows all egress until this time.
                  type: string
                  format: date-time
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: failoverpolicies.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: FailoverPolicy, listKind: FailoverPolicyList, plural: failoverpolicies, singular: failoverpolicy, shortNames: [failover]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Service, type: string, jsonPath: .spec.service}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Controls which regions serve a service, and in which order and proportions.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              properties:
                service:
                  description: A service of this namespace. Defaults to all of them or, in a root namespace, to all services.
                  type: string
                mode:
                  description: Whether to prefer the nearest endpoints (the default) or to use all alike.
                  type: string
                  enum: [nearest, spread]
                weights:
                  description: Relative weights of regions. Other regions are used for failover.
                  type: object
                  additionalProperties: {type: integer, minimum: 1, maximum: 10000}
                order:
                  description: Peer regions in order of preference. The others follow by round-trip time.
                  type: array
                  items: {type: string}
                allowedRegions:
                  description: The only regions that may serve requests.
                  type: array
                  items: {type: string}
                deniedRegions:
                  description: Regions that must never serve requests.
                  type: array
                  items: {type: string}
                localOnly:
                  description: Whether only this region may serve requests.
                  type: boolean
                fallback:
                  description: The services or subsets that take the requests, in order, while no region can serve them.
                  type: array
                  items:
                    type: object
                    x-kubernetes-preserve-unknown-fields: true
                    properties:
                      service: {type: string}
                      subset: {type: string}
                      port: {type: integer}
                maxRemotePercent:
                  description: The share of requests that may leave the region while it has a healthy endpoint.
                  type: integer
                  minimum: 0
                  maximum: 100
                evidence:
                  description: The kinds of evidence that may move traffic. All default to true.
                  type: object
                  properties:
                    mode:
                      description: Whether evidence moves traffic (the default), is only reported, or is ignored.
                      type: string
                      enum: [follow, report, ignore]
                    errors: {type: boolean}
                    latency: {type: boolean}
                    capacity: {type: boolean}
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: requestlimits.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: RequestLimit, listKind: RequestLimitList, plural: requestlimits, singular: requestlimit, shortNames: [rl]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Limits, type: string, jsonPath: '.spec.descriptors[*].rate_limit.requests_per_unit'}
        - {name: Per, type: string, jsonPath: '.spec.descriptors[*].rate_limit.unit'}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Limits the rate of requests to workloads.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [descriptors]
              properties:
                targetRefs:
                  description: The Gateways that this applies to, instead of a selector.
                  type: array
                  items: &target
                    description: A Gateway that this applies to.
                    type: object
                    required: [kind, name]
                    properties:
                      group: {description: Must be gateway.networking.k8s.io., type: string}
                      kind: {description: Gateway or GatewayClass., type: string}
                      name: {description: The name of the target., type: string}
                targetRef: *target
                {{- include "isthmus.workloadSelector" . }}
                dryRun:
                  description: Counts and logs requests over the limits instead of rejecting them.
                  type: boolean
                homeRegion:
                  description: The region that counts for all regions. If omitted, each region counts separately.
                  type: string
                descriptors:
                  description: Descriptors that group requests for counting. Each is evaluated independently.
                  type: array
                  items:
                    type: object
                    required: [key]
                    properties:
                      key:
                        description: generic_key, caller, remote_address, method, path, user_id, or the name of a header.
                        type: string
                      value:
                        description: Matches only requests with this value. If omitted, each value is counted separately.
                        type: string
                      rate_limit:
                        description: The allowed request rate.
                        type: object
                        required: [unit, requests_per_unit]
                        properties:
                          unit:
                            description: second, minute, hour or day.
                            type: string
                          requests_per_unit: {type: integer, format: int64, minimum: 0}
                          burst:
                            description: Requests admitted at once after an idle period. Defaults to requests_per_unit.
                            type: integer
                            format: int64
                            minimum: 1
                      descriptors:
                        description: Nested descriptors, applied to requests that match this one.
                        type: array
                        # CRD schemas cannot be recursive.
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: requestpriorities.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: RequestPriority, listKind: RequestPriorityList, plural: requestpriorities, singular: requestpriority, shortNames: [rp]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Classes, type: string, jsonPath: '.spec.classes[*].name'}
        - {name: Concurrent, type: integer, jsonPath: .spec.concurrent}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Sets which requests are shed first when a workload is near capacity.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [classes]
              properties:
                {{- include "isthmus.workloadSelector" . }}
                concurrent:
                  description: Concurrent requests per replica. If omitted, only workload.capacity_rps applies.
                  type: integer
                  format: int64
                  minimum: 1
                classes:
                  description: Highest priority first. A request uses the first match, or the last entry if none matches.
                  type: array
                  minItems: 1
                  maxItems: 5
                  items:
                    type: object
                    required: [name]
                    properties:
                      name: {type: string}
                      maxWait:
                        description: How long a request that no other endpoint can take waits for capacity, up to 60s.
                        type: string
                      from:
                        description: Request sources, as in the rules of an AuthorizationPolicy.
                        type: array
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      to:
                        description: Request operations.
                        type: array
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
                      when:
                        description: Additional conditions.
                        type: array
                        items: {type: object, x-kubernetes-preserve-unknown-fields: true}
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: externalauthorizations.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: ExternalAuthorization, listKind: ExternalAuthorizationList, plural: externalauthorizations, singular: externalauthorization, shortNames: [ea]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Address, type: string, jsonPath: .spec.address}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: An Envoy ext_authz service that authorizes requests for AuthorizationPolicies with action CUSTOM.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [address]
              properties:
                address:
                  description: The host:port of the service.
                  type: string
                protocol:
                  description: GRPC for Envoy's ext_authz API, HTTP, or OPA for Open Policy Agent's Data API. Defaults to GRPC.
                  type: string
                  enum: [GRPC, HTTP, OPA]
                opa:
                  description: Settings for protocol OPA.
                  type: object
                  properties:
                    path: {description: The rule that decides. Defaults to envoy/authz/allow., type: string}
                grpc:
                  description: Settings for protocol GRPC.
                  type: object
                  properties:
                    allowedHeaders: {description: The request headers to send. Defaults to all., type: array, items: {type: string}}
                http:
                  description: Settings for protocol HTTP.
                  type: object
                  properties:
                    path: {description: The prefix of the request's path., type: string}
                    allowedHeaders: {description: Additional request headers to send., type: array, items: {type: string}}
                    allowedResponseHeaders: {description: The headers to copy into an allowed request. Defaults to all., type: array, items: {type: string}}
                forwardBody:
                  description: Sends the request body. Only an ingress can.
                  type: object
                  properties:
                    maxSize: {description: The largest body in bytes. A larger one gets status 413., type: integer}
                timeout:
                  description: Response timeout. Defaults to 1s.
                  type: string
                failOpen:
                  description: Whether to allow requests when the service does not respond. Defaults to false.
                  type: boolean
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: rollouts.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: Rollout, listKind: RolloutList, plural: rollouts, singular: rollout, shortNames: [ro]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: From, type: string, jsonPath: .spec.from}
        - {name: To, type: string, jsonPath: .spec.to}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Step, type: integer, jsonPath: .status.step}
        - {name: Weight, type: integer, jsonPath: .status.weight}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Shifts a service's traffic to a new version in steps.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [from, to, steps]
              properties:
                service:
                  description: A service in this namespace. Defaults to the name of this object.
                  type: string
                from:
                  description: 'The current version: a DestinationRule subset, or a value of the version label.'
                  type: string
                to:
                  description: The version to shift traffic to.
                  type: string
                regions:
                  description: Regions in rollout order. Each starts when the previous one is done. Apply the same object in all of them.
                  type: array
                  items: {type: string}
                steps:
                  description: Steps, run in order. Each has a weight or headers.
                  type: array
                  items:
                    type: object
                    required: [hold]
                    properties:
                      weight:
                        description: Percentage of requests sent to the new version. Must be higher than in the previous step.
                        type: integer
                        minimum: 1
                        maximum: 100
                      headers:
                        description: Only requests with all of these headers go to the new version. Also applies to later steps.
                        type: object
                        additionalProperties:
                          type: object
                          properties:
                            exact: {type: string}
                            prefix: {type: string}
                            regex: {type: string}
                      hold:
                        description: Minimum duration of the step, such as 10m.
                        type: string
                objectives:
                  description: Objectives that the new version must meet.
                  type: object
                  properties:
                    successRate:
                      description: Percentage of requests that must succeed. Defaults to 99.
                      type: number
                    latency:
                      description: Latency limit at a percentile. If omitted, latency is not checked.
                      type: object
                      required: [percentile, limit]
                      properties:
                        percentile: {type: number}
                        limit: {type: string}
                    minimumRequests:
                      description: Minimum number of requests needed to evaluate the objectives. Defaults to 100.
                      type: integer
                      format: int64
                onBreach:
                  description: 'Action when an objective is breached: rollback returns all traffic to the old version, pause waits for an operator.'
                  type: string
                  enum: [rollback, pause]
            status:
              type: object
              properties:
                phase:
                  description: waiting, progressing, paused, breached, rolled-back or done.
                  type: string
                step:
                  description: The current step, starting at 1. 0 means that the new version receives no traffic yet.
                  type: integer
                weight:
                  description: Percentage of requests sent to the new version.
                  type: integer
                reason:
                  description: The reason for the current state.
                  type: string
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: servicelevelobjectives.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: ServiceLevelObjective, listKind: ServiceLevelObjectiveList, plural: servicelevelobjectives, singular: servicelevelobjective, shortNames: [slo]}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Success, type: number, jsonPath: .spec.successRate}
        - {name: Within, type: string, jsonPath: .spec.latency.limit}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Success rate and latency objectives for a service. `isthmus slo` shows their status.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              properties:
                service:
                  description: A service in this namespace. Defaults to the name of this object.
                  type: string
                successRate:
                  description: Percentage of requests that must succeed.
                  type: number
                latency:
                  description: Latency limit at a percentile.
                  type: object
                  required: [percentile, limit]
                  properties:
                    percentile: {type: number}
                    limit: {type: string}
                days:
                  description: The window in days, from 7 to 90. Defaults to 30.
                  type: integer
                  format: int64
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: tenants.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Cluster
  names: {kind: Tenant, listKind: TenantList, plural: tenants, singular: tenant}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Namespaces, type: string, jsonPath: .spec.namespaces}
        - {name: Requests/s, type: number, jsonPath: .spec.requestsPerSecond}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: An owner of namespaces, and its quotas across all regions.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [namespaces]
              properties:
                namespaces:
                  description: The tenant's namespaces. A namespace belongs to only one tenant.
                  type: array
                  items: {type: string}
                requestsPerSecond:
                  description: Request rate limit, per second. Unlimited if omitted.
                  type: number
                burst:
                  description: Maximum burst of requests. Defaults to one second of the rate limit.
                  type: number
                services:
                  description: Maximum number of services. Unlimited if omitted.
                  type: integer
                  format: int64
                endpoints:
                  description: Maximum number of endpoints. Unlimited if omitted.
                  type: integer
                  format: int64
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: drillschedules.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Namespaced
  names: {kind: DrillSchedule, listKind: DrillScheduleList, plural: drillschedules, singular: drillschedule}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Every, type: string, jsonPath: .spec.every}
        {{- include "isthmus.acceptedColumns" . }}
      schema:
        openAPIV3Schema:
          description: Repeats a drill within allowed windows. Create it in isthmus-system. `isthmus drill history` lists its runs.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [every, drill]
              properties:
                every:
                  description: Minimum time between two runs, for example 168h.
                  type: string
                windows:
                  description: When a drill may run. Defaults to any time.
                  type: array
                  items:
                    type: object
                    required: [from, to]
                    properties:
                      days:
                        description: Defaults to every day.
                        type: array
                        items: {type: string, enum: [Mon, Tue, Wed, Thu, Fri, Sat, Sun]}
                      from: {type: string}
                      to: {type: string}
                utcOffset:
                  description: The offset of the windows' times from UTC, for example +02:00.
                  type: string
                drill:
                  description: The drill to run, as in the spec of a Drill.
                  type: object
                  properties:
                    {{- include "isthmus.drillFields" . }}
                    for:
                      description: Maximum duration, up to one day. Defaults to 5m.
                      type: string
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: drills.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Cluster
  names: {kind: Drill, listKind: DrillList, plural: drills, singular: drill}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Region, type: string, jsonPath: .spec.region}
        - {name: Percent, type: integer, jsonPath: .spec.percent}
        - {name: Phase, type: string, jsonPath: .status.phase}
        - {name: Outcome, type: string, jsonPath: .status.outcome}
        - {name: Ends, type: string, jsonPath: .status.endsAt}
        - {name: Message, type: string, jsonPath: .status.message}
      schema:
        openAPIV3Schema:
          description: Runs a drill, once, while this object exists. Deleting it restores the traffic.
          type: object
          required: [spec]
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              x-kubernetes-validations:
                - {rule: self == oldSelf, message: a drill cannot be changed; delete it and create another one}
              properties:
                    {{- include "isthmus.drillFields" . }}
                    for:
                      description: Maximum duration, up to one day. Defaults to 60s.
                      type: string
            status:
              type: object
              properties:
                phase:
                  description: Running, Ended, Failed (the outcome is FAILED or INCONCLUSIVE) or Refused.
                  type: string
                outcome:
                  description: RUNNING, or the verdict, which is SUCCEEDED, FAILED, INCONCLUSIVE or INTERRUPTED.
                  type: string
                id:
                  description: The drill's ID, as shown by isthmus drill list.
                  type: string
                endsAt: {type: string, format: date-time}
                brokenBefore:
                  description: Deprecated. Only older controllers write it.
                  type: array
                  items: {type: string}
                message: {type: string}
