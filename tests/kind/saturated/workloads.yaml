# The story `saturated`. The servers have Kubernetes's defaults for updates and termination, and no preStop hook.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-saturated
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-saturated}
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: lab-saturated}
spec:
  selector: {app: server}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: server, namespace: lab-saturated}
spec:
  replicas: 2
  selector: {matchLabels: {app: server}}
  template:
    metadata: {labels: {app: server}}
    spec:
      serviceAccountName: app
      # All pods share the node that busy.yaml saturates.
      nodeSelector: {kubernetes.io/hostname: __NODE__}
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=server]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: client, namespace: lab-saturated}
spec:
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      serviceAccountName: app
      nodeSelector: {kubernetes.io/hostname: __NODE__}
      tolerations: [{key: node-role.kubernetes.io/control-plane, operator: Exists}]
      terminationGracePeriodSeconds: 1
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=client]
