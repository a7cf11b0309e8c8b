# Values for the chart and for `isthmus install --set KEY=VALUE`. Only `region` is required.

# The region's name: lower-case letters, digits and hyphens. Required, unique in the mesh, and cannot be changed later.
region: ""
# This cluster's name. Defaults to the region's name.
cluster: ""

image:
  repository: isthmus
  # Defaults to the chart's appVersion.
  tag: ""
  # Pins the image of all components and sidecars: sha256:….
  digest: ""
  pullPolicy: IfNotPresent
  # Pull secrets for a private image registry: [{name: my-secret}]. Sidecars use the same image, so also add the secret to the
  # applications' service accounts.
  pullSecrets: []

# Spread each component's pods over nodes and zones, and allow only one to be disrupted at a time. See values-ha.yaml.
ha: false

# The region's service registry. Each node has its own volume.
registry:
  # 1 or 3. Three nodes tolerate the loss of one.
  replicas: 1
  # Serves the region's roots as a SPIFFE bundle endpoint, on port 15018 of the Service isthmus-registry.
  bundleEndpoint: false
  # The issuer of JWT-SVIDs: the URL at which Vault or a cloud reaches that port. See docs/guides/jwt-svids.md.
  jwtIssuer: ""
  # A TLS Secret in isthmus-system with a certificate for the issuer's host.
  jwtTlsSecret: ""
  # Secrets or ConfigMaps with environment variables, such as HTTPS_PROXY. See docs/guides/https-proxy.md.
  envFrom: []
  storage:
    # The size and class cannot be changed after installation.
    size: 2Gi
    # Defaults to the cluster's default StorageClass.
    class: ""
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# Snapshots of the registry, on a volume of their own. They contain the CA's private key. See docs/guides/kubernetes-backups.md.
backup:
  enabled: false
  interval: 1h
  # How many to keep. The last one from before each change of the roots also stays.
  keep: 48
  size: 2Gi
  # Choose an encrypted StorageClass that does not fail together with the registry's. Defaults to the cluster's default.
  class: ""
  # A PersistentVolumeClaim in isthmus-system to use instead of creating one.
  existingClaim: ""
  resources:
    requests: {cpu: 10m, memory: 64Mi}

# The registry's certificates.lifetime, rotation.publish_wait and rotation.withdraw_wait, such as 1h. Empty keeps the default.
certificates:
  lifetime: ""
  publishWait: ""
  withdrawWait: ""

# An external CA that signs and renews the region's issuing certificate. Set certManager.issuer or vault.address.
signer:
  lifetime: 8760h
  certManager:
    # An Issuer must be in isthmus-system.
    issuer: ""
    kind: Issuer
    group: cert-manager.io
  # Vault or OpenBao. The registry logs in as isthmus-system/registry, with a token for the audience below.
  vault:
    address: ""
    mount: pki
    namespace: ""
    role: isthmus
    authMount: kubernetes
    audience: vault
    # A ConfigMap in isthmus-system whose ca.crt verifies the server. Defaults to the image's roots.
    caConfigMap: ""

# Registries of other regions connect here, on port 15016.
federation:
  # Peers that are the same mesh as this region: cluster.local in its policies also matches their workloads. For example ["us"].
  sameMesh: []
  # The HOST:PORT that other regions connect to. Defaults to the address of the load balancer, node or Service.
  advertise: ""
  service:
    # LoadBalancer, NodePort or ClusterIP.
    type: LoadBalancer
    # 30000 to 32767; 0 picks a free port.
    nodePort: 0
    # For example those that make your provider's load balancer internal. See docs/reference/ports.md.
    annotations: {}
    # Cannot be changed while the Service is a LoadBalancer.
    loadBalancerClass: ""
    # The CIDR blocks that may connect, such as ["203.0.113.0/24"]. Empty allows everybody.
    loadBalancerSourceRanges: []
    # SingleStack, PreferDualStack or RequireDualStack. Defaults to the cluster's primary address family.
    ipFamilyPolicy: ""

# The east-west gateway, which receives requests from other regions on port 15443.
gateway:
  replicas: 2
  # The HOST:PORT that other regions connect to. Defaults to the address of the load balancer, node or Service.
  advertise: ""
  service:
    # LoadBalancer, NodePort or ClusterIP.
    type: LoadBalancer
    # 30000 to 32767; 0 picks a free port.
    nodePort: 0
    # For example those that make your provider's load balancer internal. See docs/reference/ports.md.
    annotations: {}
    # Cannot be changed while the Service is a LoadBalancer.
    loadBalancerClass: ""
    # The CIDR blocks that may connect, such as ["203.0.113.0/24"]. Empty allows everybody.
    loadBalancerSourceRanges: []
    # SingleStack, PreferDualStack or RequireDualStack. Defaults to the cluster's primary address family.
    ipFamilyPolicy: ""
  resources:
    requests: {cpu: 100m, memory: 64Mi}

# Injects sidecars, and syncs Services to the registry.
controller:
  replicas: 1
  # Check rule objects when they are applied, with a validating webhook.
  validateRules: true
  resources:
    requests: {cpu: 50m, memory: 64Mi}

# An ingress for each Gateway of the class `isthmus`. See docs/guides/ingress-kubernetes.md.
ingress:
  # Lets the controller read Secrets, and create Deployments, Services and Roles, in every namespace.
  enabled: false
  # Pods for each Gateway. 0 leaves the number to `kubectl scale` or an autoscaler.
  replicas: 1
  # How long a stopping pod still accepts connections. Must exceed the time that the load balancer needs to notice.
  # Unset, because images before 0.4.0 refuse the key.
  # drainDelaySeconds: 25
  service:
    # LoadBalancer, NodePort or ClusterIP. With the last two, a Gateway's address is its Service's cluster IP.
    type: LoadBalancer
    # For the Services of all Gateways. A Gateway adds its own in spec.infrastructure.annotations.
    annotations: {}
    # Local keeps the client's address. Cluster replaces it with a node's.
    externalTrafficPolicy: Local
  # Keys of the [ingress] table for all Gateways, such as {trusted_ranges: ["10.0.0.0/8"]}.
  config: {}
  # A busy node divides CPU by requests, so raise them for production.
  resources:
    requests: {cpu: 20m, memory: 32Mi}

# The registry serves a public zone that leads users to healthy ingresses. See docs/guides/public-dns.md.
publicDns:
  # The delegated domain, such as app.example.com. Empty turns it off.
  zone: ""
  # The name servers of all regions, such as ["ns-eu.app.example.com=203.0.113.53", "ns-us.app.example.com=198.51.100.53"].
  nameServers: []
  # The Gateways to publish with their load balancers' addresses, each as GATEWAY-isthmus-dns.NAMESPACE.
  services: []
  ttl: 5s
  # UDP responses per second to one network of clients. 0 is no limit.
  responsesPerSource: 200
  service:
    # LoadBalancer, NodePort or ClusterIP. The load balancer must support UDP and TCP on one port.
    type: LoadBalancer
    # For example those that give the load balancer the address in nameServers.
    annotations: {}

# Defaults for injected sidecars. A change applies to new pods.
sidecar:
  # A busy node divides CPU by requests. Add limits for namespaces with a ResourceQuota on limits. The annotations
  # isthmus.dev/proxy-cpu, proxy-memory, proxy-cpu-limit and proxy-memory-limit override these for a pod.
  resources:
    requests: {cpu: 100m, memory: 32Mi}

# A CNI plugin captures pods' traffic in place of an init container with NET_ADMIN, so that namespaces with sidecars can
# enforce the `restricted` Pod Security level. See docs/guides/cni.md.
cni:
  enabled: false
  # The container runtime's directories on each node: network configurations, plugins, and pods' network namespaces.
  confDir: /etc/cni/net.d
  binDir: /opt/cni/bin
  netnsDir: /var/run/netns
  # The directory on each node for the agent's socket.
  runDir: /var/run/isthmus-cni
  # Lets the agent start on a full node. Some providers allow this class only with a ResourceQuota in the namespace.
  priorityClassName: system-node-critical
  resources:
    requests: {cpu: 100m, memory: 32Mi}

# Carries cross-cluster traffic to and from pods without a sidecar.
sharedProxy:
  enabled: true
  replicas: 1
  resources:
    requests: {cpu: 100m, memory: 128Mi}

# An egress gateway, which EgressPolicies name as egress-gateway.isthmus-egress. See docs/guides/egress-gateway.md.
egressGateway:
  # Creates the namespace isthmus-egress.
  enabled: false
  replicas: 2
  # Internal CIDR blocks that the gateway may connect to. It refuses loopback, link-local and private ones by default.
  allowedRanges: []
  # More CIDR blocks to refuse, such as the cluster's own public ranges.
  internalRanges: []
  # A Secret in isthmus-egress, mounted at /etc/isthmus/egress for DestinationRules with client certificates.
  certificateSecret: ""
  # The nodes whose source address partners allow. Defaults to the common nodeSelector.
  nodeSelector: {}
  resources:
    requests: {cpu: 100m, memory: 64Mi}

# The Multi-Cluster Services API: export Services with ServiceExport, and list imports as ServiceImports.
mcs:
  # Install the ServiceExport and ServiceImport CRDs. Set to false if they are already installed.
  crds: true

# NetworkPolicies for connections to the components. See docs/reference/ports.md.
networkPolicy:
  enabled: false
  # Who may reach ports 15016 and 15443, as the `from` of a NetworkPolicy. Empty allows everybody.
  peers: []
  # Who may read metrics, in the same form. Empty allows all pods of the cluster.
  monitoring: []

rbac:
  # Add Isthmus's kinds to the roles view, edit and admin. A cluster-wide `view` then also allows read-only commands.
  aggregate: true
  # Others who may run read-only commands such as `why` and `top`, as RBAC subjects: [{kind: Group, name: developers}].
  viewers: []

# Applied to the pods of every Isthmus component.
podAnnotations: {}
# kubernetes.io/os: linux is always added.
nodeSelector: {}
tolerations: []
# For example system-cluster-critical. Some providers allow that class only with a ResourceQuota in the namespace.
priorityClassName: ""

# The log filter, for example "info,mesh=debug".
log: info
