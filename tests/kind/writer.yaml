# The story `writer`, in two clusters. The port is TCP, so a client stays with a demoted pod unless its connection is closed.
apiVersion: v1
kind: Service
metadata: {name: db, namespace: shop}
spec:
  selector: {app: db, role: primary}
  ports: [{name: tcp, port: 80, targetPort: 8080}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: db, namespace: shop}
---
apiVersion: v1
kind: Pod
metadata:
  name: db
  namespace: shop
  labels: {app: db, role: standby, isthmus.dev/single-active: db}
spec:
  terminationGracePeriodSeconds: 1
  containers:
    - name: app
      image: __IMAGE__
      args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=db]
      ports: [{name: tcp, containerPort: 8080}]
      readinessProbe: {httpGet: {path: /, port: 8080}, periodSeconds: 1, timeoutSeconds: 5}
