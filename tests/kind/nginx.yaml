# The story `nginx`. This namespace accepts plain text; the shop behind it does not.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-nginx
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-nginx}
---
apiVersion: v1
kind: Service
metadata: {name: nginx, namespace: lab-nginx}
spec:
  type: NodePort
  selector: {app: nginx}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: ConfigMap
metadata: {name: nginx, namespace: lab-nginx}
data:
  nginx.conf: |
    daemon off;
    error_log stderr;
    pid /data/nginx.pid;
    events {}
    http {
      access_log off;
      client_body_temp_path /data/body;
      proxy_temp_path /data/proxy;
      fastcgi_temp_path /data/fastcgi;
      uwsgi_temp_path /data/uwsgi;
      scgi_temp_path /data/scgi;
      proxy_http_version 1.1;
      # Retries and failover are left to the sidecar.
      proxy_next_upstream off;
      upstream service { server pay.shop:80 max_fails=0; keepalive 16; }
      # The headless name resolves to the pods' addresses, which an ingress controller would read from EndpointSlices.
      upstream pods { server pay-pods.shop:8080 max_fails=0; }
      server {
        listen __WILDCARD__:8080 ipv6only=off;
        location = /healthz { return 200; }
        location /pods {
          proxy_pass http://pods;
          proxy_set_header Host shop.example;
        }
        location / {
          proxy_pass http://service;
          proxy_set_header Host pay.shop;
          proxy_set_header Connection "";
        }
      }
    }
---
apiVersion: v1
kind: Pod
metadata: {name: nginx, namespace: lab-nginx, labels: {app: nginx}}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  securityContext: {runAsUser: 65534, runAsGroup: 65534}
  volumes: [{name: data, emptyDir: {}}, {name: config, configMap: {name: nginx}}]
  containers:
    - name: app
      image: __SOFTWARE_IMAGE__
      command: [/usr/sbin/nginx, -e, stderr, -c, /config/nginx.conf]
      ports: [{containerPort: 8080}]
      readinessProbe: {httpGet: {path: /healthz, port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
      volumeMounts: [{name: data, mountPath: /data}, {name: config, mountPath: /config}]
