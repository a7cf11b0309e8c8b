{{- if ne .Release.Namespace "isthmus-system" }}
{{- fail "Isthmus lives in the namespace isthmus-system; add --namespace isthmus-system --create-namespace" }}
{{- end }}
{{- if not .Values.region }}
{{- fail "the region has no name; add --set region=NAME" }}
{{- end }}
# Service accounts, which are also the components' mesh identities, and their RBAC rules.
apiVersion: v1
kind: ServiceAccount
metadata: {name: registry, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: gateway, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: controller, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: shared-proxy, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
# Only the backup pod uses this account. Users who can create tokens for it are the region's operators.
apiVersion: v1
kind: ServiceAccount
metadata: {name: operator, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
# The registry verifies pod tokens and discovers its external address.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: isthmus-registry, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create]}
  # The signing keys, to verify tokens while the API server is unavailable.
  - {nonResourceURLs: [/.well-known/openid-configuration, /openid/v1/jwks], verbs: [get]}
  # To check whether the shared proxy may act for a pod, and to tell sidecars their labels and Services.
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch]}
  # To keep a sidecar's inbound port from leading to ports that a NetworkPolicy blocks.
  - {apiGroups: [networking.k8s.io], resources: [networkpolicies], verbs: [list, watch]}
  # Also to tell sidecars the zone of their node.
  - {apiGroups: [""], resources: [nodes], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-registry, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-registry}
subjects: [{kind: ServiceAccount, name: registry, namespace: isthmus-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: isthmus-registry, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [services], verbs: [get]}
  # A registry node leaves the region when the StatefulSet is scaled down, and waits while it is marked for a restore.
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [isthmus-registry], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [isthmus-trust], verbs: [get, update]}
  # RBAC cannot restrict `create` by resource name.
  - {apiGroups: [""], resources: [configmaps], verbs: [create]}
{{- if .Values.signer }}
{{- if .Values.signer.certManager.issuer }}
  - {apiGroups: [cert-manager.io], resources: [certificaterequests], verbs: [create]}
  - {apiGroups: [cert-manager.io], resources: [certificaterequests], resourceNames: [isthmus-ca], verbs: [get, delete]}
{{- end }}
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: isthmus-registry, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-registry}
subjects: [{kind: ServiceAccount, name: registry, namespace: isthmus-system}]
---
# The gateway discovers its external address.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: isthmus-gateway, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [nodes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-gateway, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-gateway}
subjects: [{kind: ServiceAccount, name: gateway, namespace: isthmus-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: isthmus-gateway, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [services], verbs: [get]}
  - {apiGroups: [""], resources: [configmaps], resourceNames: [isthmus-trust], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: isthmus-gateway, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-gateway}
subjects: [{kind: ServiceAccount, name: gateway, namespace: isthmus-system}]
---
# The controller watches Services and their pods, and writes the region's root certificates to its webhook's caBundle.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: isthmus-controller, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [services, pods, namespaces], verbs: [get, list, watch]}
  # Rule objects, WorkloadEntries, and their status.
  - apiGroups: [networking.istio.io, security.istio.io, telemetry.istio.io, gateway.networking.k8s.io, isthmus.dev]
    resources: ["*"]
    verbs: [get, list, watch]
  - apiGroups: [networking.istio.io, security.istio.io, telemetry.istio.io, gateway.networking.k8s.io, isthmus.dev]
    resources: ["*/status"]
    verbs: [patch]
  # Finalizers keep a Tenant or Peer until the registry has removed it.
  - {apiGroups: [isthmus.dev], resources: [tenants, peers], verbs: [patch]}
  # ServiceExports and ServiceImports.
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports], verbs: [get, list, watch]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceimports], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports/status, serviceimports/status], verbs: [patch]}
  - {apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [get, list, watch, create, patch, delete]}
  - apiGroups: [admissionregistration.k8s.io]
    resources: [mutatingwebhookconfigurations, validatingwebhookconfigurations]
    resourceNames: [isthmus]
    verbs: [get, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-controller, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: isthmus-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: isthmus-controller, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [coordination.k8s.io], resources: [leases], verbs: [get, create, update]}
  # The token Secrets that Peers reference.
  - {apiGroups: [""], resources: [secrets], verbs: [get]}
  # Each import gets its address from a Service in this namespace that points to the shared proxy.
  - {apiGroups: [""], resources: [services], verbs: [create, patch, delete]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: isthmus-controller, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-controller}
subjects: [{kind: ServiceAccount, name: controller, namespace: isthmus-system}]
---
# The shared proxy identifies calling pods by address, and maps destination addresses to Services.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: isthmus-shared-proxy, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-shared-proxy, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-shared-proxy}
subjects: [{kind: ServiceAccount, name: shared-proxy, namespace: isthmus-system}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: isthmus-shared-proxy, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [services], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: isthmus-shared-proxy, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-shared-proxy}
subjects: [{kind: ServiceAccount, name: shared-proxy, namespace: isthmus-system}]
