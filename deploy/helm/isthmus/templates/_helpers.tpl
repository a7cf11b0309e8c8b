# Named templates. `isthmus install` renders them too, so they are always included with the root scope.
# `helm upgrade --reuse-values` omits the defaults of new values, so all templates must tolerate their absence.

# Pods and other objects carry these next to app.kubernetes.io/name. Selectors are immutable and use only the name.
{{- define "isthmus.labels" }}app.kubernetes.io/part-of: isthmus, app.kubernetes.io/instance: {{ .Release.Name | quote }}, app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}, app.kubernetes.io/managed-by: {{ .Release.Service }}{{ end }}

# The image of all components and sidecars.
{{- define "isthmus.image" }}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ if .Values.image.digest }}@{{ .Values.image.digest }}{{ end }}{{ end }}

# The controller's own default, which the chart does not pass, because an image of an earlier release rejects the key.
{{- define "isthmus.defaultSidecarResources" }}{"requests":{"cpu":"100m","memory":"32Mi"}}{{ end }}

# The image runs only on Linux.
{{- define "isthmus.nodeSelector" }}{{ merge (dict "kubernetes.io/os" "linux") (default (dict) .Values.nodeSelector) | toJson }}{{ end }}
