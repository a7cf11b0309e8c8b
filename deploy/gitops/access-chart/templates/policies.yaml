{{- $app := .Values.app | default .Release.Name }}
# Rendered even without callers, because a workload without an ALLOW policy is open to all.
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: {{ .Release.Name }}-callers
  namespace: {{ .Release.Namespace | quote }}
spec:
  selector:
    matchLabels: {app: {{ $app | quote }}}
  action: ALLOW
  {{- with .Values.callers }}
  rules:
  - from:
    - source:
        principals:
        {{- range . }}
        {{- if not (regexMatch "^[a-z0-9-]+/[a-z0-9.-]+$" .) }}
        {{- fail (printf "caller %q is not <namespace>/<service account>" .) }}
        {{- end }}
        - cluster.local/ns/{{ replace "/" "/sa/" . }}
        {{- end }}
  {{- end }}
{{- with .Values.deniedPaths }}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata:
  name: {{ $.Release.Name }}-denied-paths
  namespace: {{ $.Release.Namespace | quote }}
spec:
  selector:
    matchLabels: {app: {{ $app | quote }}}
  action: DENY
  rules:
  - to:
    - operation:
        paths: {{ toJson . }}
{{- end }}
