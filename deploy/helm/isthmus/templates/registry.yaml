{{- if and (ne .Values.federation.service.type "LoadBalancer") (or .Values.federation.service.loadBalancerClass .Values.federation.service.loadBalancerSourceRanges) }}
{{- fail "federation.service.loadBalancerClass and loadBalancerSourceRanges need type LoadBalancer; remove them or change the type" }}
{{- end }}
{{- if and (eq .Values.federation.service.type "ClusterIP") .Values.federation.service.nodePort }}
{{- fail "federation.service.nodePort needs type NodePort or LoadBalancer; set it to 0 or change the type" }}
{{- end }}
{{- if .Values.signer }}
{{- if not (and .Values.signer.certManager .Values.signer.vault) }}
{{- fail "the defaults of signer are missing; upgrade with --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
{{- if and .Values.signer.certManager.issuer .Values.signer.vault.address }}
{{- fail "signer.certManager.issuer and signer.vault.address are both set; choose one" }}
{{- end }}
{{- end }}
# Peer discovery for registry nodes. It includes unready pods, because nodes need a quorum to become ready.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-registry-nodes
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: isthmus-registry}
  ports:
    - {name: api, port: 15012}
    - {name: raft, port: 15013}
---
# For proxies, gateways and operators.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-registry
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {app.kubernetes.io/name: isthmus-registry}
  ports:
    - {name: api, port: 15012}
    - {name: dns, port: 53, targetPort: 8053, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: 8053}
{{- if .Values.registry.bundleEndpoint }}
    - {name: bundle, port: 15018}
{{- end }}
---
# For registries of other regions.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-federation
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
{{- if .Values.federation.advertise }}
  annotations: {{ merge (dict "isthmus.dev/advertise" .Values.federation.advertise) (default (dict) .Values.federation.service.annotations) | toJson }}
{{- else }}
  annotations: {{ .Values.federation.service.annotations | toJson }}
{{- end }}
spec:
  type: {{ .Values.federation.service.type }}
{{- if .Values.federation.service.loadBalancerClass }}
  loadBalancerClass: {{ .Values.federation.service.loadBalancerClass | quote }}
{{- end }}
{{- if .Values.federation.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ .Values.federation.service.loadBalancerSourceRanges | toJson }}
{{- end }}
{{- if .Values.federation.service.ipFamilyPolicy }}
  ipFamilyPolicy: {{ .Values.federation.service.ipFamilyPolicy }}
{{- end }}
  selector: {app.kubernetes.io/name: isthmus-registry}
  ports:
    - name: federation
      port: 15016
{{- if .Values.federation.service.nodePort }}
      nodePort: {{ .Values.federation.service.nodePort }}
{{- end }}
{{- if and .Values.publicDns .Values.publicDns.zone }}
{{- if not (and .Values.publicDns.nameServers .Values.publicDns.services) }}
{{- fail "publicDns.zone needs publicDns.nameServers and publicDns.services" }}
{{- end }}
---
# For resolvers on the internet. It includes unready pods, because a node without a quorum still responds.
apiVersion: v1
kind: Service
metadata:
  name: isthmus-public-dns
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
  annotations: {{ .Values.publicDns.service.annotations | toJson }}
spec:
  type: {{ .Values.publicDns.service.type }}
{{- if ne .Values.publicDns.service.type "ClusterIP" }}
  # The rate limit needs the client's address.
  externalTrafficPolicy: Local
{{- end }}
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: isthmus-registry}
  ports:
    - {name: dns, port: 53, targetPort: 8054, protocol: UDP}
    - {name: dns-tcp, port: 53, targetPort: 8054, protocol: TCP}
{{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: isthmus-registry
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
spec:
  serviceName: isthmus-registry-nodes
  replicas: {{ .Values.registry.replicas }}
  # Ordered startup would deadlock: the first pod needs a quorum to become ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-registry}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: registry
      automountServiceAccountToken: true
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
{{- if .Values.ha }}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app.kubernetes.io/name: isthmus-registry}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: isthmus-registry}
{{- end }}
      containers:
        - name: registry
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - registry
            - --kubernetes
            - --set=region={{ .Values.region }}
            - --set=data_dir=/var/lib/isthmus
            - --set=node.name=$(POD_NAME)
            - --set=node.cluster={{ .Values.cluster | default .Values.region }}
            - --set=node.zone=$(ZONE)
            - --set=advertise.api=$(POD_NAME).isthmus-registry-nodes.isthmus-system.svc:15012
            - --set=advertise.raft=$(POD_NAME).isthmus-registry-nodes.isthmus-system.svc:15013
            # A placeholder until the node discovers the Service's external address.
            - --set=advertise.federation=isthmus-federation.isthmus-system.svc:15016
            - --set=listen.api=0.0.0.0:15012
            - --set=listen.raft=0.0.0.0:15013
            - --set=listen.federation=0.0.0.0:15016
            - --set=listen.probes=0.0.0.0:15021
            - --set=listen.dns=0.0.0.0:8053
{{- if .Values.registry.bundleEndpoint }}
            - --set=listen.bundle=0.0.0.0:15018
{{- end }}
{{- if .Values.registry.jwtIssuer }}
            - {{ printf "--set=jwt.issuer=%s" .Values.registry.jwtIssuer | quote }}
{{- end }}
{{- if .Values.registry.jwtTlsSecret }}
{{- if not (and .Values.registry.jwtIssuer .Values.registry.bundleEndpoint) }}
{{- fail "registry.jwtTlsSecret needs registry.jwtIssuer and registry.bundleEndpoint" }}
{{- end }}
            - --set=jwt.certificate=/var/run/secrets/isthmus/jwt.crt
            - --set=jwt.key=/var/run/secrets/isthmus/jwt.key
{{- end }}
{{- if and .Values.publicDns .Values.publicDns.zone }}
            - --set=public_dns.listen=0.0.0.0:8054
            - {{ .Values.publicDns.zone | toJson | printf "--set=public_dns.zone=%s" | quote }}
            - {{ .Values.publicDns.nameServers | toJson | printf "--set=public_dns.name_servers=%s" | quote }}
            - {{ .Values.publicDns.services | toJson | printf "--set=public_dns.services=%s" | quote }}
            - {{ .Values.publicDns.ttl | printf "--set=public_dns.ttl=%s" | quote }}
            - {{ .Values.publicDns.responsesPerSource | toJson | printf "--set=public_dns.responses_per_source=%s" | quote }}
{{- end }}
            # Kubernetes does not limit the Services that select a pod.
            - --set=limits.workload_services=256
{{- if .Values.certificates }}
{{- if .Values.certificates.lifetime }}
            - {{ printf "--set=certificates.lifetime=%s" .Values.certificates.lifetime | quote }}
{{- end }}
{{- if .Values.certificates.publishWait }}
            - {{ printf "--set=rotation.publish_wait=%s" .Values.certificates.publishWait | quote }}
{{- end }}
{{- if .Values.certificates.withdrawWait }}
            - {{ printf "--set=rotation.withdraw_wait=%s" .Values.certificates.withdrawWait | quote }}
{{- end }}
{{- end }}
{{- if .Values.signer }}
{{- if .Values.signer.certManager.issuer }}
            - {{ printf "--set=signer.lifetime=%s" .Values.signer.lifetime | quote }}
            - {{ printf "--set=signer.cert_manager.issuer=%s" .Values.signer.certManager.issuer | quote }}
            - {{ printf "--set=signer.cert_manager.kind=%s" .Values.signer.certManager.kind | quote }}
            - {{ printf "--set=signer.cert_manager.group=%s" .Values.signer.certManager.group | quote }}
{{- end }}
{{- if .Values.signer.vault.address }}
            - {{ printf "--set=signer.lifetime=%s" .Values.signer.lifetime | quote }}
            - {{ printf "--set=signer.vault.address=%s" .Values.signer.vault.address | quote }}
            - {{ printf "--set=signer.vault.mount=%s" .Values.signer.vault.mount | quote }}
            - {{ printf "--set=signer.vault.kubernetes_role=%s" .Values.signer.vault.role | quote }}
            - {{ printf "--set=signer.vault.auth_mount=%s" .Values.signer.vault.authMount | quote }}
            - --set=signer.vault.jwt_file=/var/run/secrets/isthmus/vault-token
{{- if .Values.signer.vault.namespace }}
            - {{ printf "--set=signer.vault.namespace=%s" .Values.signer.vault.namespace | quote }}
{{- end }}
{{- if .Values.signer.vault.caConfigMap }}
            - --set=signer.vault.ca_file=/var/run/secrets/isthmus/vault-ca.pem
{{- end }}
{{- end }}
{{- end }}
{{- if .Values.registry.envFrom }}
          envFrom: {{ .Values.registry.envFrom | toJson }}
{{- end }}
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
            - {name: api, containerPort: 15012}
            - {name: raft, containerPort: 15013}
            - {name: federation, containerPort: 15016}
            - {name: dns, containerPort: 8053, protocol: UDP}
            - {name: dns-tcp, containerPort: 8053}
            - {name: isthmus-metrics, containerPort: 15021}
          # The first node creates the region. The others wait for it for up to a day.
          startupProbe:
            httpGet: {path: /livez, port: isthmus-metrics}
            periodSeconds: 2
            timeoutSeconds: 10
            failureThreshold: 43200
          # /livez depends on neither the registry nor the API server. Only a minute without any response restarts the pod.
          livenessProbe:
            httpGet: {path: /livez, port: isthmus-metrics}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: isthmus-metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{ .Values.registry.resources | toJson }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/isthmus}
            - {name: token, mountPath: /var/run/secrets/isthmus, readOnly: true}
      volumes:
        - name: token
          projected:
            sources:
              - serviceAccountToken: {audience: isthmus, expirationSeconds: 3600, path: token}
{{- if .Values.registry.jwtTlsSecret }}
              - secret: {name: {{ .Values.registry.jwtTlsSecret | quote }}, optional: true, items: [{key: tls.crt, path: jwt.crt}, {key: tls.key, path: jwt.key}]}
{{- end }}
{{- if .Values.signer }}
{{- if .Values.signer.vault.address }}
              - serviceAccountToken: {audience: {{ .Values.signer.vault.audience | quote }}, expirationSeconds: 3600, path: vault-token}
{{- if .Values.signer.vault.caConfigMap }}
              - configMap: {name: {{ .Values.signer.vault.caConfigMap | quote }}, items: [{key: ca.crt, path: vault-ca.pem}]}
{{- end }}
{{- end }}
{{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
{{- if .Values.registry.storage.class }}
        storageClassName: {{ .Values.registry.storage.class | quote }}
{{- end }}
        resources:
          requests:
            storage: {{ .Values.registry.storage.size | quote }}
{{- if .Values.ha }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: isthmus-registry
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-registry, app.kubernetes.io/component: registry, {{ include "isthmus.labels" . }}}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-registry}
{{- end }}
