{{- if and .Values.ingress .Values.ingress.enabled }}
# What the controller needs to run an ingress for each Gateway. See docs/guides/ingress-kubernetes.md.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: {name: isthmus-controller-ingress, labels: { {{- include "isthmus.labels" . }}}}
rules:
  # RBAC cannot restrict `create` by resource name.
  - {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses], verbs: [create]}
  - {apiGroups: [gateway.networking.k8s.io], resources: [gatewayclasses], resourceNames: [isthmus], verbs: [patch]}
  # For the GatewayClass's condition SupportedVersion.
  - apiGroups: [apiextensions.k8s.io]
    resources: [customresourcedefinitions]
    verbs: [list, watch]
    resourceNames:
      - backendtlspolicies.gateway.networking.k8s.io
      - gatewayclasses.gateway.networking.k8s.io
      - gateways.gateway.networking.k8s.io
      - grpcroutes.gateway.networking.k8s.io
      - httproutes.gateway.networking.k8s.io
      - listenersets.gateway.networking.k8s.io
      - referencegrants.gateway.networking.k8s.io
      - tcproutes.gateway.networking.k8s.io
      - tlsroutes.gateway.networking.k8s.io
  - {apiGroups: [inference.networking.k8s.io], resources: [inferencepools], verbs: [list, watch]}
  - {apiGroups: [apps], resources: [deployments], verbs: [get, list, watch, create, patch, delete]}
  - {apiGroups: [""], resources: [services, serviceaccounts], verbs: [get, list, watch, create, patch, delete]}
  # Each ingress gets a Role for the Secrets that its Gateway refers to, and for no others.
  - {apiGroups: [rbac.authorization.k8s.io], resources: [roles, rolebindings], verbs: [get, list, watch, create, patch, delete]}
  # The controller watches only referenced objects, by name. Kubernetes lets it grant only the permissions that it has.
  - {apiGroups: [""], resources: [secrets, configmaps], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: {name: isthmus-controller-ingress, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-controller-ingress}
subjects: [{kind: ServiceAccount, name: controller, namespace: isthmus-system}]
{{- end }}
