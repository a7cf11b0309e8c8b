# One valid object of each kind, with every map that its parser reads.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: pay, namespace: shop, labels: {team: a}, annotations: {note: a}}
spec:
  hosts: [pay]
  gateways: [mesh]
  exportTo: ["."]
  http:
  - delegate: {name: api, namespace: shop}
  - name: first
    match:
    - name: testers
      uri: {prefix: /a}
      method: {exact: GET}
      authority: {exact: pay}
      scheme: {exact: http}
      headers: {x-a: {exact: a}}
      withoutHeaders: {x-b: {prefix: b}}
      queryParams: {a: {exact: a}}
      ignoreUriCase: true
      port: 80
      gateways: [mesh]
      sourceLabels: {app: web}
      sourceNamespace: shop
    route:
    - destination: &to {host: pay, subset: v1, port: {number: 80}}
      weight: 100
      headers: &changes
        request: {set: {x-a: a}, add: {x-b: b}, remove: [x-c]}
        response: {set: {x-a: a}, add: {x-b: b}, remove: [x-c]}
    headers: *changes
    rewrite: {authority: pay, uriRegexRewrite: {match: a, rewrite: /b}}
    timeout: 5s
    retries: {attempts: 2, perTryTimeout: 1s, retryOn: 5xx, backoff: 10ms}
    mirrors: [{destination: *to, percentage: {value: 1}}]
    corsPolicy:
      {allowOrigins: [{exact: "https://a.example"}], allowMethods: [GET], allowHeaders: [x-a], exposeHeaders: [x-b], maxAge: 1h, allowCredentials: true}
  - match: [{uri: {exact: /fault}}]
    route: [{destination: *to}]
    fault:
      delay: {fixedDelay: 1s, percentage: {value: 1}}
      abort: {httpStatus: 503, percentage: {value: 1}}
    rewrite: {uri: /b}
    mirror: *to
    mirrorPercentage: {value: 1}
  - match: [{uri: {exact: /old}}]
    redirect: {uri: /new, authority: pay, scheme: https, port: 443, redirectCode: 302}
  - directResponse: {status: 403, body: {string: denied}}
  tls:
  - match: [{sniHosts: [pay], port: 443, destinationSubnets: [10.0.0.0/8], sourceLabels: {app: web}}]
    route: [{destination: *to, weight: 100}]
  tcp:
  - match: [{port: 5432, destinationSubnets: [10.0.0.0/8], sourceLabels: {app: web}}]
    route: [{destination: *to, weight: 100}]
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: pay, namespace: shop}
spec:
  host: api.example.com
  exportTo: ["."]
  workloadSelector: {matchLabels: {app: web}}
  trafficPolicy:
    loadBalancer:
      simple: ROUND_ROBIN
      warmup: {duration: 10s, minimumPercent: 10}
      localityLbSetting: {enabled: true}
    connectionPool:
      tcp: {maxConnections: 10, connectTimeout: 1s}
      http: {http2MaxRequests: 10, maxRetries: 3}
    outlierDetection: {consecutive5xxErrors: 5, interval: 10s, baseEjectionTime: 30s, maxEjectionPercent: 50}
    retryBudget: {percent: 20, minRetryConcurrency: 3}
    tls: {mode: MUTUAL, caCertificates: /ca.pem, clientCertificate: /a.pem, privateKey: /a.key, sni: api.example.com}
    portLevelSettings:
    - port: {number: 443}
      tls: {mode: SIMPLE}
      connectionPool: {tcp: {maxConnections: 10}}
      outlierDetection: {consecutive5xxErrors: 5}
      retryBudget: {percent: 20}
      loadBalancer: {consistentHash: {httpCookie: {name: id, path: /, ttl: 1h}}}
  subsets:
  - name: v1
    labels: {version: v1}
    trafficPolicy: {loadBalancer: {consistentHash: {httpHeaderName: x-user}}}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: mesh, namespace: shop}
spec: {host: pay, trafficPolicy: {tls: {mode: ISTIO_MUTUAL, sni: pay}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: pay, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: pay, namespace: shop, port: 80}]
  rules:
  - name: first
    matches:
    - path: {type: PathPrefix, value: /a}
      method: GET
      headers: [{type: Exact, name: x-a, value: a}]
      queryParams: [{type: Exact, name: a, value: a}]
    filters:
    - &request
      type: RequestHeaderModifier
      requestHeaderModifier: {set: [{name: x-a, value: a}], add: [{name: x-b, value: b}], remove: [x-c]}
    - {type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: x-a, value: a}]}}
    - {type: RequestMirror, requestMirror: {backendRef: {name: copy, port: 80}, fraction: {numerator: 1, denominator: 10}}}
    - {type: URLRewrite, urlRewrite: {hostname: pay, path: {type: ReplacePrefixMatch, replacePrefixMatch: /b}}}
    - {type: CORS, cors: {allowOrigins: ["https://a.example"], allowMethods: [GET], allowHeaders: [x-a], exposeHeaders: [x-b], maxAge: 60}}
    backendRefs: [{group: "", kind: Service, name: pay, namespace: shop, port: 80, weight: 1, filters: [*request]}]
    timeouts: {request: 5s, backendRequest: 1s}
    retry: {codes: [503], attempts: 2, backoff: 10ms}
  - filters:
    - type: RequestRedirect
      requestRedirect: {scheme: https, hostname: pay, port: 443, statusCode: 302, path: {type: ReplaceFullPath, replaceFullPath: /b}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: pay, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: pay, port: 80}]
  rules:
  - name: first
    matches: [{method: {type: Exact, service: shop.Pay, method: Charge}, headers: [{type: Exact, name: x-a, value: a}]}]
    filters: &filters [{type: RequestHeaderModifier, requestHeaderModifier: {set: [{name: x-a, value: a}]}}]
    backendRefs: [{name: pay, port: 80, weight: 1, filters: *filters}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TLSRoute
metadata: {name: pay, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: pay, port: 443}]
  hostnames: [pay.example.com]
  rules: [{name: first, backendRefs: [{name: pay, port: 443, weight: 1}]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: TCPRoute
metadata: {name: pay, namespace: shop}
spec:
  parentRefs: [{group: "", kind: Service, name: pay, port: 5432}]
  rules: [{name: first, backendRefs: [{name: pay, port: 5432, weight: 1}]}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: pay, namespace: shop}
spec:
  hosts: [api.example.com]
  exportTo: ["."]
  location: MESH_EXTERNAL
  resolution: STATIC
  ports: [{number: 80, name: http, protocol: HTTP, targetPort: 443}]
  endpoints: [{address: 192.0.2.1, weight: 2, ports: {http: 8080}}]
---
apiVersion: isthmus.dev/v1
kind: FailoverPolicy
metadata: {name: pay, namespace: shop}
spec:
  service: pay
  mode: nearest
  order: [us]
  allowedRegions: [eu, us]
  deniedRegions: [ap]
  localOnly: false
  maxRemotePercent: 50
  evidence: {mode: follow, errors: true, latency: false, capacity: true}
---
apiVersion: isthmus.dev/v1
kind: EgressPolicy
metadata: {name: pay, namespace: shop}
spec: {default: deny, allow: [api.example.com], openUntil: "2026-01-31T18:00:00Z", gateway: egress-gateway.isthmus-egress}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  mtls: {mode: STRICT}
  portLevelMtls: {8080: {mode: PERMISSIVE}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  action: ALLOW
  rules:
  - from:
    - source: {principals: [cluster.local/ns/shop/sa/web], notNamespaces: [test], requestPrincipals: ["*"], ipBlocks: [10.0.0.0/8]}
    - source: {serviceAccounts: [web]}
    to: [{operation: {hosts: [pay], ports: ["80"], methods: [GET], paths: [/a], notPaths: [/a/b]}}]
    when: [{key: "request.headers[x-a]", values: [a], notValues: [b]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: custom, namespace: shop}
spec: {action: CUSTOM, provider: {name: opa}, rules: [{to: [{operation: {paths: [/a]}}]}]}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  jwtRules:
  - issuer: https://id.example
    jwksUri: https://id.example/keys
    audiences: [pay]
    fromHeaders: [{name: x-token, prefix: "Bearer "}]
    fromParams: [token]
    fromCookies: [token]
    forwardOriginalToken: true
    outputClaimToHeaders: [{header: x-user, claim: sub}]
    timeout: 1s
---
apiVersion: isthmus.dev/v1
kind: ExternalAuthorization
metadata: {name: opa, namespace: shop}
spec: {address: "127.0.0.1:9191", timeout: 1s, failOpen: false}
---
apiVersion: isthmus.dev/v1
kind: RequestLimit
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  homeRegion: eu
  dryRun: false
  descriptors:
  - key: method
    value: GET
    rate_limit: {unit: second, requests_per_unit: 10, burst: 20}
    descriptors: [{key: path, value: /a, rate_limit: {unit: minute, requests_per_unit: 10}, descriptors: []}]
---
apiVersion: isthmus.dev/v1
kind: SameMesh
metadata: {name: peers, namespace: isthmus-system}
spec: {peers: [us]}
---
apiVersion: isthmus.dev/v1
kind: RequestPriority
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  concurrent: 10
  classes:
  - name: first
    maxWait: 1s
    from: [{source: {namespaces: [shop]}}]
    to: [{operation: {paths: [/a]}}]
    when: [{key: "request.headers[x-a]", values: [a]}]
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: pay, namespace: shop}
spec:
  selector: {matchLabels: {app: pay}}
  tracing:
  - match: {mode: CLIENT}
    providers: [{name: otel}]
    randomSamplingPercentage: 1
    disableSpanReporting: false
    customTags:
      a: {literal: {value: a}}
      b: {environment: {name: ZONE, defaultValue: b}}
      c: {header: {name: x-c, defaultValue: c}}
  accessLogging: [{match: {mode: SERVER}, providers: [{name: envoy}], disabled: false, filter: {expression: response.code >= 400}}]
  metrics:
  - providers: [{name: prometheus}]
    overrides: [{match: {metric: REQUEST_COUNT, mode: CLIENT}, disabled: true, tagOverrides: {a: {operation: REMOVE}}}]
---
apiVersion: networking.istio.io/v1alpha3
kind: EnvoyFilter
metadata: {name: pay, namespace: shop}
spec:
  workloadSelector: {labels: {app: pay}}
  configPatches:
  - applyTo: HTTP_FILTER
    match: {context: SIDECAR_INBOUND}
    patch:
      operation: INSERT_BEFORE
      value:
        name: limits
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
          token_bucket: &bucket {max_tokens: 10, tokens_per_fill: 10, fill_interval: 1s}
          filter_enabled: &all {default_value: {numerator: 100, denominator: HUNDRED}}
          filter_enforced: *all
          descriptors: [{entries: [{key: a, value: a}], token_bucket: *bucket}]
          response_headers_to_add: [{header: {key: x-a, value: a}}]
  - applyTo: VIRTUAL_HOST
    match: {context: SIDECAR_INBOUND, routeConfiguration: {name: a, vhost: {name: "inbound|http|80", route: {name: a, action: ANY}}}}
    patch:
      operation: MERGE
      value:
        rate_limits:
        - actions:
          - request_headers: {header_name: x-a, descriptor_key: a}
          - generic_key: {descriptor_value: b}
          - header_value_match: {descriptor_value: c, headers: [{name: x-c, present_match: true}]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: pay, namespace: shop}
spec:
  selector: {istio: ingressgateway}
  servers:
  - {hosts: ["*"], port: {number: 80, protocol: HTTP}}
  - {hosts: ["*"], port: {number: 443, protocol: HTTPS}, tls: {mode: MUTUAL, credentialName: shop}}
---
apiVersion: networking.istio.io/v1
kind: Sidecar
metadata: {name: pay, namespace: shop}
spec:
  workloadSelector: {labels: {app: pay}}
  outboundTrafficPolicy: {mode: REGISTRY_ONLY}
  egress: [{hosts: ["./*"]}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: pay, namespace: shop}
data:
  config.yaml: |
    domain: shop
    descriptors:
    - {key: a, rate_limit: {unit: second, requests_per_unit: 10}}
---
apiVersion: isthmus.dev/v1
kind: Rollout
metadata: {name: pay, namespace: shop}
spec:
  service: pay
  from: v1
  to: v2
  regions: [eu]
  onBreach: pause
  steps: [{headers: {x-test: {exact: a}}, hold: 1m}, {weight: 50, hold: 1m}]
  objectives: {successRate: 99, latency: {percentile: 99, limit: 300ms}}
---
apiVersion: isthmus.dev/v1
kind: RolloutState
metadata: {name: pay, namespace: shop}
spec:
  {service: pay, from: v1, to: v2, generation: 1, phase: progressing, step: 1, since: 0, weight: 50, obeyed: 0, reason: a}
---
apiVersion: isthmus.dev/v1
kind: ObjectExpiry
metadata: {name: tenant.acme, namespace: isthmus-system}
spec: {kind: Tenant, namespace: shop, name: acme, expiresAt: "2030-01-31T18:00:00Z", digest: ab, restore: "{}"}
---
apiVersion: isthmus.dev/v1
kind: DrillEffect
metadata: {name: drill-1, namespace: isthmus-system}
spec:
  expiresAtMs: 1
  evacuate: {region: eu, cluster: eu-1, zone: a, service: pay.shop, percent: 50, drain: true}
---
apiVersion: isthmus.dev/v1
kind: RolloutOrder
metadata: {name: pay, namespace: shop}
spec: {order: pause, at: 1}
---
apiVersion: isthmus.dev/v1
kind: ServiceLevelObjective
metadata: {name: pay, namespace: shop}
spec: {service: pay, successRate: 99.9, latency: {percentile: 99, limit: 300ms}, days: 28}
---
apiVersion: openslo/v1
kind: SLO
metadata: {name: pay, namespace: shop}
spec:
  service: pay
  budgetingMethod: Occurrences
  timeWindow: [{duration: 28d, isRolling: true}]
  objectives: [{target: 0.999, op: lte, value: 300}]
---
apiVersion: isthmus.dev/v1
kind: ServiceSelector
metadata: {name: pay.eu-1, namespace: shop}
spec:
  selector: {app: pay}
  accounts: [pay]
  cluster: eu-1
  clusterIPs: [10.96.0.10]
  ports: [{name: web, port: 80, targetPort: 8080, protocol: http}]
---
apiVersion: isthmus.dev/v1
kind: ClusterExport
metadata: {name: pay.eu-1, namespace: shop}
spec: {cluster: eu-1}
---
apiVersion: isthmus.dev/v1
kind: ServiceExport
metadata: {name: pay, namespace: shop}
spec: {to: [us]}
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: pay, namespace: shop}
spec: {}
---
apiVersion: isthmus.dev/v1
kind: Tenant
metadata: {name: acme}
spec: {namespaces: [shop], requestsPerSecond: 100, burst: 200, services: 10, endpoints: 100}
---
apiVersion: isthmus.dev/v1
kind: ImportPolicy
metadata: {name: us}
spec: {services: [pay.shop]}
---
apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: friday}
spec: {region: eu, for: 10m, percent: 50, reason: practice, force: false, minSuccess: 99, maxP99: 300ms, noGuards: false}
---
apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: zone}
spec: {region: eu, cluster: main, zone: a, service: pay.shop, steps: [10, 100], drain: true}
---
apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: link}
spec: {cutLink: {peer: us, data: true}}
---
apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: gateway}
spec: {gateway: {id: eu-gateway, drain: true}}
---
apiVersion: isthmus.dev/v1
kind: Drill
metadata: {name: fault}
spec: {fault: {service: pay.shop, delay: 300ms, errorPercent: 10, status: 503}}
---
apiVersion: isthmus.dev/v1
kind: DrillSchedule
metadata: {name: weekly, namespace: isthmus-system}
spec:
  every: 168h
  utcOffset: "+02:00"
  windows: [{days: [Tue, Wed], from: "10:00", to: "16:00"}]
  drill: {region: eu, for: 10m, minSuccess: 99}
---
apiVersion: isthmus.dev/v1
kind: Peer
metadata: {name: us}
spec: {tokenSecret: peer-us}
---
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: db, namespace: shop}
spec:
  address: 10.2.0.7
  ports: {sql: 6432}
  labels: {app: db}
  network: eu-1
  locality: eu/b
  weight: 2
---
apiVersion: gateway.networking.k8s.io/v1
kind: ListenerSet
metadata: {name: pay, namespace: shop}
spec:
  parentRef: {name: public}
  listeners: [{name: http, port: 80, protocol: HTTP, hostname: shop.example}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: pay, namespace: shop}
spec:
  from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: site}]
  to: [{kind: Service, name: pay}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: BackendTLSPolicy
metadata: {name: pay, namespace: shop}
spec:
  targetRefs: [{group: "", kind: Service, name: pay, sectionName: https}]
  validation: {hostname: pay.example, wellKnownCACertificates: System}
---
apiVersion: inference.networking.k8s.io/v1
kind: InferencePool
metadata: {name: chat, namespace: shop}
spec:
  selector: {matchLabels: {app: chat}}
  targetPorts: [{number: 8000}]
  endpointPickerRef: {name: picker, port: {number: 9002}, failureMode: FailOpen}
---
apiVersion: v1
kind: Namespace
metadata: {name: shop, labels: {team: a}}
---
apiVersion: isthmus.dev/v1
kind: OidcIssuer
metadata: {name: company}
spec: {url: "https://id.example", audience: mesh, jwksUri: "https://id.example/keys", clientId: cli, scopes: [groups], deviceFlow: true}
---
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: pay}
spec: {issuer: company, claims: [{claim: [cloud, project], value: shop}], nameClaim: instance, namespace: shop, serviceAccount: pay, renewWithToken: true}
---
apiVersion: isthmus.dev/v1
kind: OidcBinding
metadata: {name: team}
spec: {issuer: company, claims: [{claim: groups, value: shop}], role: operate, tenant: acme}
