# The admission webhook that the API server calls for new pods.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-controller
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {app.kubernetes.io/name: isthmus-controller}
  ports:
    - {name: webhook, port: 443, targetPort: 15017}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: isthmus-controller
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
spec:
  replicas: {{ .Values.controller.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-controller}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: controller
      automountServiceAccountToken: true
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
                  matchLabels: {app.kubernetes.io/name: isthmus-controller}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: isthmus-controller}
{{- end }}
      containers:
        - name: controller
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - controller
            - --set=region={{ .Values.region }}
            - --set=cluster={{ .Values.cluster | default .Values.region }}
            # The image for injected sidecars.
            - {{ include "isthmus.image" . | printf "--set=image=%s" | quote }}
            - --set=webhook.listen=0.0.0.0:15017
{{- if .Values.sidecar }}
{{- if ne (toJson .Values.sidecar.resources) (include "isthmus.defaultSidecarResources" .) }}
            - {{ .Values.sidecar.resources | toJson | printf "--set=sidecar.resources='%s'" | quote }}
{{- end }}
{{- end }}
{{- if and .Values.cni .Values.cni.enabled }}
            - --set=sidecar.cni=true
{{- end }}
{{- if and .Values.ingress .Values.ingress.enabled }}
{{- if and .Values.publicDns .Values.publicDns.services }}
            - {{ merge (dict "publicServices" .Values.publicDns.services) .Values.ingress | toJson | toJson | printf "--set=ingress=%s" | quote }}
{{- else }}
            - {{ .Values.ingress | toJson | toJson | printf "--set=ingress=%s" | quote }}
{{- end }}
{{- end }}
            - --set=admin.ready=0.0.0.0:15021
            - --set=admin.metrics=0.0.0.0:15090
            - --set=identity.pod_token_file=/var/run/secrets/isthmus/token
            - --set=identity.anchors=$(ANCHORS)
{{- if .Values.federation.sameMesh }}
            - {{ .Values.federation.sameMesh | toJson | printf "--set=same_mesh=%s" | quote }}
{{- end }}
          env:
            - name: ISTHMUS_LOG
              value: {{ .Values.log | quote }}
            # In a pod with an IPv6 address, the listeners on 0.0.0.0 accept both families.
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            # The registry writes this when it creates the region. The container waits until then.
            - name: ANCHORS
              valueFrom: {configMapKeyRef: {name: isthmus-trust, key: roots.pem}}
          ports:
            - {name: webhook, containerPort: 15017}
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
          # The API server calls the webhook until the pod has left the Service.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          resources: {{ .Values.controller.resources | toJson }}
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
  name: isthmus-controller
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-controller}
{{- end }}
