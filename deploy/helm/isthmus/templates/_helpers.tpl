# Named templates. `isthmus install` renders them too, so they are always included with the root scope.

# Pods and other objects carry these next to app.kubernetes.io/name. Selectors are immutable and use only the name.
{{- define "isthmus.labels" }}app.kubernetes.io/part-of: isthmus, app.kubernetes.io/instance: {{ .Release.Name | quote }}, app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}, app.kubernetes.io/managed-by: {{ .Release.Service }}{{ end }}

# The image of all components and sidecars.
{{- define "isthmus.image" }}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ if .Values.image.digest }}@{{ .Values.image.digest }}{{ end }}{{ end }}

# The image runs only on Linux.
{{- define "isthmus.nodeSelector" }}{{ merge (dict "kubernetes.io/os" "linux") .Values.nodeSelector | toJson }}{{ end }}
