# The story `relabel`. Each pod responds with its name.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Pod
    metadata: {name: demoted, namespace: shop, labels: {app: relabel, role: primary}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: &containers
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=$(POD_NAME), --name=__REGION__]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1, timeoutSeconds: 5}
  - apiVersion: v1
    kind: Pod
    metadata: {name: promoted, namespace: shop, labels: {app: relabel, role: replica}}
    spec:
      terminationGracePeriodSeconds: 1
      containers: *containers
  - apiVersion: v1
    kind: Pod
    metadata: {name: gated, namespace: shop, labels: {app: relabel, role: primary}}
    spec:
      terminationGracePeriodSeconds: 1
      readinessGates: [{conditionType: isthmus.dev/lab}]
      containers: *containers
