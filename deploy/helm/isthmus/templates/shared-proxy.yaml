{{- if .Values.sharedProxy.enabled }}
# Carries cross-cluster traffic to and from pods without a sidecar.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: isthmus-shared-proxy
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-shared-proxy, app.kubernetes.io/component: shared-proxy, {{ include "isthmus.labels" . }}}
spec:
  replicas: {{ .Values.sharedProxy.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-shared-proxy}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-shared-proxy, app.kubernetes.io/component: shared-proxy, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: shared-proxy
      automountServiceAccountToken: true
      # Longer than twice the sum of drain.delay and drain.deadline.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ .Values.image.pullSecrets | toJson }}
      nodeSelector: {{ include "isthmus.nodeSelector" . }}
      tolerations: {{ .Values.tolerations | toJson }}
{{- if .Values.priorityClassName }}
      priorityClassName: {{ .Values.priorityClassName | quote }}
{{- end }}
{{- if .Values.ha }}
      # Preferred, not required: a rolling update starts the new pod next to the old ones.
      # Only pods of the same revision count, or the old ones would push all new ones onto one node.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                matchLabelKeys: [pod-template-hash]
                labelSelector:
                  matchLabels: {app.kubernetes.io/name: isthmus-shared-proxy}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: isthmus-shared-proxy}
{{- end }}
      containers:
        - name: proxy
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - shared-proxy
            - --set=region={{ .Values.region }}
            - --set=cluster={{ .Values.cluster | default .Values.region }}
            - --set=zone=$(ZONE)
            - --set=registry=["isthmus-registry.isthmus-system.svc:15012"]
            - --set=data_dir=/var/lib/isthmus
            - --set=workload.pod=$(POD_NAME)
            - --set=workload.namespace=isthmus-system
            - --set=workload.address=$(POD_IP)
            # Every replica represents every pod, so their weights add up to that of one sidecar.
            - --set=workload.weight={{ div 100 (default 1 .Values.sharedProxy.replicas) | default 1 }}
            # Long enough for nodes to stop routing connections to this pod.
            - --set=drain.delay=3s
            - --set=drain.deadline=10s
            # Each pod that it serves gets a free port on this address.
            - --set=inbound.listen=0.0.0.0:15006
            - --set=admin.ready=0.0.0.0:15021
            - --set=admin.metrics=0.0.0.0:15090
            - --set=identity.pod_token_file=/var/run/secrets/isthmus/token
            - --set=identity.anchors=$(ANCHORS)
          env:
            - name: ISTHMUS_LOG
              value: {{ .Values.log | quote }}
            # In a pod with an IPv6 address, the listeners on 0.0.0.0 accept both families.
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            # The registry writes this when it creates the region. The container waits until then.
            - name: ANCHORS
              valueFrom: {configMapKeyRef: {name: isthmus-trust, key: roots.pem}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Pods have this label from Kubernetes 1.35. In earlier versions the zone is empty.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: probes, containerPort: 15021}
            - {name: isthmus-metrics, containerPort: 15090}
          # Liveness starts only once the process has responded, however slowly it starts.
          startupProbe:
            httpGet: {path: /livez, port: probes}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 43200
          # /livez depends on neither the registry nor the API server. Only a minute without any response restarts the pod.
          livenessProbe:
            httpGet: {path: /livez, port: probes}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: probes}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{ .Values.sharedProxy.resources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/isthmus}
            - {name: token, mountPath: /var/run/secrets/isthmus, readOnly: true}
      volumes:
        - name: data
          emptyDir: {}
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: isthmus, expirationSeconds: 3600, path: token}
{{- if .Values.ha }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: isthmus-shared-proxy
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-shared-proxy, app.kubernetes.io/component: shared-proxy, {{ include "isthmus.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-shared-proxy}
{{- end }}
{{- end }}
