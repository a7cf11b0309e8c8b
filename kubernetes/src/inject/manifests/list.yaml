apiVersion: v1
items:
- apiVersion: apps/v1
  kind: Deployment
  metadata:
    annotations:
      deployment.kubernetes.io/revision: "3"
    creationTimestamp: "2026-03-01T09:12:44Z"
    generation: 3
    name: frontend
    namespace: shop
    resourceVersion: "1048576"
    uid: 6a1f0f4e-2d0e-4d5e-9d56-0b7a1c1f7f10
  spec:
    progressDeadlineSeconds: 600
    selector:
      matchLabels:
        app: frontend
    template:
      metadata:
        creationTimestamp: null
        labels:
          app: frontend
      spec:
        containers:
        - image: example.com/frontend:1e3
          imagePullPolicy: IfNotPresent
          name: frontend
          ports:
          - containerPort: 3000
            protocol: TCP
          readinessProbe:
            httpGet:
              path: /
              port: 3000
              scheme: HTTP
        restartPolicy: Always
  status:
    availableReplicas: 1
- apiVersion: v1
  kind: Service
  metadata:
    name: frontend
    namespace: shop
  spec:
    clusterIP: 10.96.17.4
    ports:
    - port: 3000
- apiVersion: apps/v1
  kind: DaemonSet
  metadata:
    name: agent
    namespace: shop
  spec:
    selector:
      matchLabels:
        app: agent
    template:
      metadata:
        labels:
          app: agent
      spec:
        containers:
        - image: example.com/agent:2
          name: agent
        hostNetwork: true
kind: List
metadata:
  resourceVersion: ""
