{{- if and (ne .Values.gateway.service.type "LoadBalancer") (or .Values.gateway.service.loadBalancerClass .Values.gateway.service.loadBalancerSourceRanges) }}
{{- fail "gateway.service.loadBalancerClass and loadBalancerSourceRanges need type LoadBalancer; remove them or change the type" }}
{{- end }}
{{- if and (eq .Values.gateway.service.type "ClusterIP") .Values.gateway.service.nodePort }}
{{- fail "gateway.service.nodePort needs type NodePort or LoadBalancer; set it to 0 or change the type" }}
{{- end }}
# The entry point for proxies in other clusters.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-gateway
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-gateway, app.kubernetes.io/component: gateway, {{ include "isthmus.labels" . }}}
  # The default load balancers of AWS and Oracle Cloud terminate TCP, so keepalive probes do not keep a connection open.
  # They get the gateway's own idle timeout, unless gateway.service.annotations has another.
  annotations: {{ merge
    (default (dict) (and .Values.gateway.advertise (dict "isthmus.dev/advertise" .Values.gateway.advertise)))
    (default (dict) .Values.gateway.service.annotations)
    (dict "service.beta.kubernetes.io/aws-load-balancer-connection-idle-timeout" "3600")
    (dict "service.beta.kubernetes.io/oci-load-balancer-connection-idle-timeout" "3600")
    | toJson }}
spec:
  type: {{ .Values.gateway.service.type }}
{{- if .Values.gateway.service.loadBalancerClass }}
  loadBalancerClass: {{ .Values.gateway.service.loadBalancerClass | quote }}
{{- end }}
{{- if .Values.gateway.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ .Values.gateway.service.loadBalancerSourceRanges | toJson }}
{{- end }}
{{- if .Values.gateway.service.ipFamilyPolicy }}
  ipFamilyPolicy: {{ .Values.gateway.service.ipFamilyPolicy }}
{{- end }}
  selector: {app.kubernetes.io/name: isthmus-gateway}
  ports:
    - name: tls
      port: 15443
{{- if .Values.gateway.service.nodePort }}
      nodePort: {{ .Values.gateway.service.nodePort }}
{{- end }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: isthmus-gateway
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-gateway, app.kubernetes.io/component: gateway, {{ include "isthmus.labels" . }}}
spec:
  replicas: {{ .Values.gateway.replicas }}
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-gateway}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-gateway, app.kubernetes.io/component: gateway, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: gateway
      automountServiceAccountToken: true
      # Longer than the sum of preStop and timeouts.drain, so that open tunnels can finish.
      terminationGracePeriodSeconds: 50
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
                  matchLabels: {app.kubernetes.io/name: isthmus-gateway}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          matchLabelKeys: [pod-template-hash]
          labelSelector:
            matchLabels: {app.kubernetes.io/name: isthmus-gateway}
{{- end }}
      containers:
        - name: gateway
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - gateway
            - --kubernetes
            - --set=region={{ .Values.region }}
            - --set=cluster={{ .Values.cluster | default .Values.region }}
            - --set=zone=$(ZONE)
            - --set=id=$(POD_NAME)
            - --set=registry=["isthmus-registry.isthmus-system.svc:15012"]
            - --set=data_dir=/var/lib/isthmus
            - --set=listen=0.0.0.0:15443
            - --set=admin.ready=0.0.0.0:15021
            - --set=admin.metrics=0.0.0.0:15090
          env:
            - name: ISTHMUS_LOG
              value: {{ .Values.log | quote }}
            # In a pod with an IPv6 address, the listeners on 0.0.0.0 accept both families.
            - name: POD_IPS
              valueFrom: {fieldRef: {fieldPath: status.podIPs}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # With a NodePort Service, clients connect to the node's address.
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Pods have this label from Kubernetes 1.35. In earlier versions the zone is empty.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: tls, containerPort: 15443}
            - {name: probes, containerPort: 15021}
            - {name: isthmus-metrics, containerPort: 15090}
          # The gateway waits up to a day for the region and for its Service's address.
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
          # All gateways share the Service's address. A drain closes the listener and makes clients reconnect, so it
          # must wait until kube-proxy has removed the pod.
          lifecycle: {preStop: {sleep: {seconds: 10}}}
          resources: {{ .Values.gateway.resources | toJson }}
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
  name: isthmus-gateway
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-gateway, app.kubernetes.io/component: gateway, {{ include "isthmus.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-gateway}
{{- end }}
