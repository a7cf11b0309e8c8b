{{- if and .Values.backup .Values.backup.enabled }}
{{- if not .Values.backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: isthmus-backup
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-backup, app.kubernetes.io/component: backup, {{ include "isthmus.labels" . }}}
  annotations: {helm.sh/resource-policy: keep}
spec:
  accessModes: [ReadWriteOnce]
{{- if .Values.backup.class }}
  storageClassName: {{ .Values.backup.class | quote }}
{{- end }}
  resources:
    requests:
      storage: {{ .Values.backup.size | default "2Gi" | quote }}
---
{{- end }}
# Not a CronJob, because a restore reads the volume through this pod.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: isthmus-backup
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-backup, app.kubernetes.io/component: backup, {{ include "isthmus.labels" . }}}
spec:
  replicas: 1
  # Only one node can mount the volume.
  strategy: {type: Recreate}
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-backup}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-backup, app.kubernetes.io/component: backup, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      # A narrower role would protect nothing: a snapshot contains the CA's key.
      serviceAccountName: operator
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ .Values.image.pullSecrets | toJson }}
      nodeSelector: {{ include "isthmus.nodeSelector" . }}
      tolerations: {{ .Values.tolerations | toJson }}
{{- if .Values.priorityClassName }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
{{- end }}
      # A local volume is lost with its node.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: isthmus-registry}
      containers:
        - name: backup
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - registry
            - snapshot
            - pod
            - schedule
            - --interval={{ .Values.backup.interval | default "1h" }}
            - --keep={{ .Values.backup.keep | default 48 }}
          # Ready while no backup is overdue.
          readinessProbe:
            exec:
              command: [/usr/bin/isthmus, registry, snapshot, pod, probe, --interval={{ .Values.backup.interval | default "1h" }}]
            timeoutSeconds: 10
          resources: {{ .Values.backup.resources | default (dict) | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: backups, mountPath: /var/lib/isthmus}
            - {name: credentials, mountPath: /tmp}
            - {name: token, mountPath: /var/run/secrets/isthmus, readOnly: true}
      volumes:
        - name: backups
          persistentVolumeClaim: {claimName: {{ .Values.backup.existingClaim | default "isthmus-backup" | quote }}}
        - name: credentials
          emptyDir: {medium: Memory}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: isthmus, expirationSeconds: 3600, path: token}
              - configMap: {name: isthmus-trust}
{{- end }}
