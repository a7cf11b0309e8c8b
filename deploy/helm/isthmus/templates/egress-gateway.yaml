{{- if and .Values.egressGateway .Values.egressGateway.enabled }}
# The gateway is a workload, and identities in isthmus-system cannot register one.
apiVersion: v1
kind: Namespace
metadata: {name: isthmus-egress, labels: { {{- include "isthmus.labels" . }}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: egress-gateway, namespace: isthmus-egress, labels: { {{- include "isthmus.labels" . }}}}
automountServiceAccountToken: false
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: isthmus-egress-gateway, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [isthmus-trust], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: isthmus-egress-gateway, namespace: isthmus-system, labels: { {{- include "isthmus.labels" . }}}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: isthmus-egress-gateway}
subjects: [{kind: ServiceAccount, name: egress-gateway, namespace: isthmus-egress}]
{{- if and .Values.networkPolicy .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: isthmus-egress-gateway, namespace: isthmus-egress, labels: { {{- include "isthmus.labels" . }}}}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: isthmus-egress-gateway}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 15006}]
      from: [{namespaceSelector: {}}]
    - ports: [{port: 15090}]
{{- if .Values.networkPolicy.monitoring }}
      from: {{ .Values.networkPolicy.monitoring | toJson }}
{{- else }}
      from: [{namespaceSelector: {}}]
{{- end }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: isthmus-egress-gateway
  namespace: isthmus-egress
  labels: {app.kubernetes.io/name: isthmus-egress-gateway, app.kubernetes.io/component: egress-gateway, {{ include "isthmus.labels" . }}}
spec:
  replicas: {{ .Values.egressGateway.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-egress-gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-egress-gateway, app.kubernetes.io/component: egress-gateway, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: egress-gateway
      automountServiceAccountToken: true
      # Longer than the sum of drain.delay and drain.deadline.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      imagePullSecrets: {{ .Values.image.pullSecrets | toJson }}
{{- if .Values.egressGateway.nodeSelector }}
      nodeSelector: {{ merge (dict "kubernetes.io/os" "linux") .Values.egressGateway.nodeSelector | toJson }}
{{- else }}
      nodeSelector: {{ include "isthmus.nodeSelector" . }}
{{- end }}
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
                  matchLabels: {app.kubernetes.io/name: isthmus-egress-gateway}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: isthmus-egress-gateway}
{{- end }}
      containers:
        - name: gateway
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - egress-gateway
            - --kubernetes
            - --set=region={{ .Values.region }}
            - --set=cluster={{ .Values.cluster | default .Values.region }}
            - --set=zone=$(ZONE)
            - --set=registry=["isthmus-registry.isthmus-system.svc:15012"]
            - --set=data_dir=/var/lib/isthmus
            - --set=workload.pod=$(POD_NAME)
            - --set=workload.namespace=isthmus-egress
            - --set=workload.service_account=egress-gateway
            - --set=workload.address=$(POD_IP)
            - --set=inbound.listen=0.0.0.0:15006
            - --set=admin.ready=0.0.0.0:15021
            - --set=admin.metrics=0.0.0.0:15090
{{- if .Values.egressGateway.allowedRanges }}
            - {{ printf "--set=egress_gateway.allowed_ranges=%s" (toJson .Values.egressGateway.allowedRanges) | quote }}
{{- end }}
{{- if .Values.egressGateway.internalRanges }}
            - {{ printf "--set=egress_gateway.internal_ranges=%s" (toJson .Values.egressGateway.internalRanges) | quote }}
{{- end }}
          env:
            - name: ISTHMUS_LOG
              value: {{ printf "egress=info,%s" .Values.log | quote }}
            # In a pod with an IPv6 address, the listeners on 0.0.0.0 accept both families.
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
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
          resources: {{ .Values.egressGateway.resources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/isthmus}
            - {name: token, mountPath: /var/run/secrets/isthmus, readOnly: true}
{{- if .Values.egressGateway.certificateSecret }}
            - {name: certificates, mountPath: /etc/isthmus/egress, readOnly: true}
{{- end }}
      volumes:
{{- if .Values.egressGateway.certificateSecret }}
        - name: certificates
          secret: {secretName: {{ .Values.egressGateway.certificateSecret | quote }}}
{{- end }}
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
  name: isthmus-egress-gateway
  namespace: isthmus-egress
  labels: {app.kubernetes.io/name: isthmus-egress-gateway, app.kubernetes.io/component: egress-gateway, {{ include "isthmus.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-egress-gateway}
{{- end }}
{{- end }}
