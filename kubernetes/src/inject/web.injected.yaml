# Source: shop/templates/config.yaml
apiVersion: v1
kind: ConfigMap
metadata:
  name: web
data:
  # Kept as it is, also this comment.
  nginx.conf: |
    server { listen 8080; location /healthz { return 200; } }
---
# Source: shop/templates/service.yaml
apiVersion: v1
kind: Service
metadata: {name: web, labels: {app.kubernetes.io/name: web}}
spec:
  selector: {app.kubernetes.io/name: web}
  ports: [{name: http, port: 80, targetPort: http}]
---
# Source: shop/templates/deployment.yaml
apiVersion: apps/v1
kind: Deployment
metadata:
  labels:
    app.kubernetes.io/name: web
  name: web
  namespace: shop
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: web
  template:
    metadata:
      annotations:
        checksum/config: 5f2c1ab0
        isthmus.dev/injected: "0.5.0"
        kubectl.kubernetes.io/default-container: nginx
      labels:
        app.kubernetes.io/name: web
        version: "1.10"
    spec:
      containers:
      - image: nginx:1.29
        livenessProbe:
          httpGet:
            path: /application/http:8080/healthz
            port: 15021
        name: nginx
        ports:
        - containerPort: 8080
          name: http
        readinessProbe:
          httpGet:
            path: /application/http:8080/healthz
            port: 15021
        resources:
          requests:
            cpu: 100m
            memory: 64Mi
        volumeMounts:
        - mountPath: /etc/nginx/conf.d
          name: config
      initContainers:
      - args:
        - capture
        - apply
        - --all-but=2102
        - --inbound=all
        image: isthmus:0.5.0
        name: isthmus-capture
        resources:
          requests:
            cpu: 100m
            memory: 32Mi
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            add:
            - NET_ADMIN
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 0
          runAsNonRoot: false
          runAsUser: 0
          seccompProfile:
            type: RuntimeDefault
        terminationMessagePolicy: FallbackToLogsOnError
      - args:
        - proxy
        - --set=region="eu"
        - --set=cluster="eu-1"
        - --set=zone="$(ZONE)"
        - --set=registry=["isthmus-registry.isthmus-system:15012"]
        - --set=data_dir="/var/lib/isthmus"
        - --set=identity.pod_token_file="/var/run/secrets/isthmus/token"
        - --set=identity.trust_domain="eu"
        - --set=workload.pod="$(POD_NAME)"
        - --set=workload.namespace="$(POD_NAMESPACE)"
        - --set=workload.service_account="$(SERVICE_ACCOUNT)"
        - --set=workload.address="$(POD_IP)"
        - --set=workload.labels={ "app.kubernetes.io/name" = "web", "isthmus.dev/node" = "$(NODE_NAME)", version = "1.10" }
        - --set=workload.ports={ http = 8080 }
        - --set=workload.ready=["http:8080/healthz"]
        - --set=inbound.listen="[::]:15006"
        - --set=inbound.capture=true
        - --set=outbound.capture=true
        - --set=dns.upstreams="system"
        - --set=admin.ready="[::]:15021"
        - --set=admin.metrics="[::]:15090"
        - --set=drain.delay="0s"
        - --set=workload.asked=["http:8080/healthz"]
        - |-
          --set=identity.anchors=-----BEGIN CERTIFICATE-----
          MIIBszCCAVmgAwIBAgIU
          -----END CERTIFICATE-----
        env:
        - name: POD_IP
          valueFrom:
            fieldRef:
              fieldPath: status.podIP
        - name: POD_NAME
          valueFrom:
            fieldRef:
              fieldPath: metadata.name
        - name: POD_NAMESPACE
          valueFrom:
            fieldRef:
              fieldPath: metadata.namespace
        - name: SERVICE_ACCOUNT
          valueFrom:
            fieldRef:
              fieldPath: spec.serviceAccountName
        - name: NODE_NAME
          valueFrom:
            fieldRef:
              fieldPath: spec.nodeName
        - name: ZONE
          valueFrom:
            fieldRef:
              fieldPath: metadata.labels['topology.kubernetes.io/zone']
        image: isthmus:0.5.0
        lifecycle:
          preStop:
            exec:
              command:
              - /usr/bin/isthmus
              - drain
        livenessProbe:
          failureThreshold: 12
          httpGet:
            path: /livez
            port: 15021
          periodSeconds: 10
          timeoutSeconds: 10
        name: isthmus-proxy
        ports:
        - containerPort: 15090
          name: isthmus-metrics
        readinessProbe:
          failureThreshold: 3
          httpGet:
            path: /livez
            port: 15021
          periodSeconds: 5
          timeoutSeconds: 5
        resources:
          requests:
            cpu: 100m
            memory: 32Mi
        restartPolicy: Always
        securityContext:
          allowPrivilegeEscalation: false
          capabilities:
            drop:
            - ALL
          readOnlyRootFilesystem: true
          runAsGroup: 2102
          runAsNonRoot: true
          runAsUser: 2102
          seccompProfile:
            type: RuntimeDefault
        startupProbe:
          failureThreshold: 600
          httpGet:
            path: /ready
            port: 15021
          periodSeconds: 1
          timeoutSeconds: 5
        terminationMessagePolicy: FallbackToLogsOnError
        volumeMounts:
        - mountPath: /var/lib/isthmus
          name: isthmus-data
        - mountPath: /var/run/secrets/isthmus
          name: isthmus-token
          readOnly: true
      serviceAccountName: web
      volumes:
      - configMap:
          defaultMode: 292
          name: web
        name: config
      - emptyDir:
          medium: Memory
        name: isthmus-data
      - name: isthmus-token
        projected:
          sources:
          - serviceAccountToken:
              audience: isthmus
              expirationSeconds: 3600
              path: token
