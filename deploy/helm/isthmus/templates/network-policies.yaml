{{- if and .Values.networkPolicy .Values.networkPolicy.enabled }}
# The ports are listed in docs/reference/ports.md. The kubelet's probes need no rule: a pod's own node is always allowed.
#
# Only registry nodes reach Raft.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: isthmus-registry
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus-registry}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 15012}, {port: 8053}, {port: 8053, protocol: UDP}]
      from: [{namespaceSelector: {}}]
{{- if .Values.registry.bundleEndpoint }}
    - ports: [{port: 15018}]
{{- end }}
{{- if and .Values.publicDns .Values.publicDns.zone }}
    - ports: [{port: 8054}, {port: 8054, protocol: UDP}]
{{- end }}
    - ports: [{port: 15013}, {port: 15016}]
      from: [{podSelector: {matchLabels: {app.kubernetes.io/name: isthmus-registry}}}]
    - ports: [{port: 15016}]
{{- if .Values.networkPolicy.peers }}
      from: {{ .Values.networkPolicy.peers | toJson }}
{{- end }}
    - ports: [{port: 15021}]
{{- if .Values.networkPolicy.monitoring }}
      from: {{ .Values.networkPolicy.monitoring | toJson }}
{{- else }}
      from: [{namespaceSelector: {}}]
{{- end }}
---
# Local pods connect too: the registry does for `isthmus doctor`.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: isthmus-gateway
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-gateway, app.kubernetes.io/component: gateway, {{ include "isthmus.labels" . }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus-gateway}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 15443}]
      from: [{namespaceSelector: {}}]
    - ports: [{port: 15443}]
{{- if .Values.networkPolicy.peers }}
      from: {{ .Values.networkPolicy.peers | toJson }}
{{- end }}
    - ports: [{port: 15090}]
{{- if .Values.networkPolicy.monitoring }}
      from: {{ .Values.networkPolicy.monitoring | toJson }}
{{- else }}
      from: [{namespaceSelector: {}}]
{{- end }}
---
# No selector can name the API server, so the webhook accepts all sources.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: isthmus-controller
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus-controller}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 15017}]
    - ports: [{port: 15090}]
{{- if .Values.networkPolicy.monitoring }}
      from: {{ .Values.networkPolicy.monitoring | toJson }}
{{- else }}
      from: [{namespaceSelector: {}}]
{{- end }}
{{- if .Values.sharedProxy.enabled }}
---
# One port for each imported Service port, and an ephemeral one for each pod that it serves.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: isthmus-shared-proxy
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-shared-proxy, app.kubernetes.io/component: shared-proxy, {{ include "isthmus.labels" . }}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus-shared-proxy}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 1024, endPort: 15020}, {port: 15022, endPort: 15089}, {port: 15091, endPort: 65535}]
      from: [{namespaceSelector: {}}]
    - ports: [{port: 15090}]
{{- if .Values.networkPolicy.monitoring }}
      from: {{ .Values.networkPolicy.monitoring | toJson }}
{{- else }}
      from: [{namespaceSelector: {}}]
{{- end }}
{{- end }}
{{- end }}
