# What people may do. The components' own permissions are in access.yaml.
#
# No pod uses this account. Users who can create tokens for it get the operator role `read`.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: isthmus-viewer
  namespace: isthmus-system
  labels: { {{- include "isthmus.labels" . }}}
automountServiceAccountToken: false
---
# Everything that read-only commands such as `isthmus --context NAME why` need.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: isthmus-viewer
  namespace: isthmus-system
  labels: { {{- include "isthmus.labels" . }}}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [isthmus-trust], verbs: [get]}
  - {apiGroups: [""], resources: [services], resourceNames: [isthmus-registry], verbs: [get]}
  - {apiGroups: [""], resources: [pods], verbs: [get, list]}
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [isthmus-viewer], verbs: [create]}
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: [isthmus-registry-0, isthmus-registry-1, isthmus-registry-2]
    verbs: [get, create]
{{- if and .Values.rbac .Values.rbac.viewers }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: isthmus-viewer
  namespace: isthmus-system
  labels: { {{- include "isthmus.labels" . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-viewer}
subjects: {{ .Values.rbac.viewers | toJson }}
{{- end }}
{{- if and .Values.rbac .Values.rbac.aggregate }}
---
# Kubernetes adds these rules to `view`, and so to `edit` and `admin`.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-view
  labels: {rbac.authorization.k8s.io/aggregate-to-view: "true", {{ include "isthmus.labels" . }}}
rules:
  - apiGroups: [isthmus.dev]
    resources:
      - drills
      - drillschedules
      - egresspolicies
      - externalauthorizations
      - failoverpolicies
      - peers
      - requestlimits
      - requestpriorities
      - rollouts
      - servicelevelobjectives
      - tenants
    verbs: [get, list, watch]
  - {apiGroups: [multicluster.x-k8s.io], resources: [serviceexports, serviceimports], verbs: [get, list, watch]}
  # Read-only commands, for those whose role covers isthmus-system. `view` has the rest of the Role isthmus-viewer.
  - {apiGroups: [""], resources: [serviceaccounts/token], resourceNames: [isthmus-viewer], verbs: [create]}
  - apiGroups: [""]
    resources: [pods/portforward]
    resourceNames: [isthmus-registry-0, isthmus-registry-1, isthmus-registry-2]
    verbs: [get, create]
---
# Only kinds that affect their own namespace and cannot lift a region-wide rule. A namespace's EgressPolicy or
# ExternalAuthorization would replace the region's, and the other kinds act on the whole region.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-edit
  labels: {rbac.authorization.k8s.io/aggregate-to-edit: "true", {{ include "isthmus.labels" . }}}
rules:
  - apiGroups: [isthmus.dev]
    resources: [failoverpolicies, requestlimits, requestpriorities, rollouts, servicelevelobjectives]
    verbs: [create, update, patch, delete, deletecollection]
---
# An export opens a Service to other regions, so it needs the namespace's administrator.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-admin
  labels: {rbac.authorization.k8s.io/aggregate-to-admin: "true", {{ include "isthmus.labels" . }}}
rules:
  - apiGroups: [multicluster.x-k8s.io]
    resources: [serviceexports]
    verbs: [create, update, patch, delete, deletecollection]
{{- end }}
