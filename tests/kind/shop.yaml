# What the lab's regions run: `pay` everywhere, `orders` in one region only, and `web`, which calls both; `fresh` has no pods before a story
# wants some, and answers with their names. In namespace `old` no pod has a sidecar.
apiVersion: v1
kind: Namespace
metadata:
  name: shop
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: pay, namespace: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: orders, namespace: shop}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: web, namespace: shop}
---
apiVersion: v1
kind: Service
metadata: {name: pay, namespace: shop}
spec:
  selector: {app: pay}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: v1
kind: Service
metadata: {name: pay-pods, namespace: shop}
spec:
  clusterIP: None
  selector: {app: pay}
  ports: [{name: http, port: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: orders, namespace: shop}
spec:
  selector: {app: orders}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: pay, namespace: shop}
spec:
  replicas: 2
  selector: {matchLabels: {app: pay}}
  template:
    # With less, a busy API server on the same node stops the servers for seconds.
    metadata: {labels: {app: pay}, annotations: {isthmus.dev/proxy-cpu: 40m}}
    spec:
      serviceAccountName: pay
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=$(POD_NAME)]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: orders, namespace: shop}
spec:
  replicas: __ORDERS__
  selector: {matchLabels: {app: orders}}
  template:
    metadata: {labels: {app: orders}, annotations: {isthmus.dev/proxy-cpu: 40m}}
    spec:
      serviceAccountName: orders
      topologySpreadConstraints:
        - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {app: orders}}}
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=$(POD_NAME)]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: fresh, namespace: shop}
---
apiVersion: v1
kind: Service
metadata: {name: fresh, namespace: shop}
spec:
  selector: {app: fresh}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: fresh, namespace: shop}
spec:
  replicas: 0
  selector: {matchLabels: {app: fresh}}
  template:
    metadata: {labels: {app: fresh}}
    spec:
      serviceAccountName: fresh
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=$(POD_NAME), --name=__REGION__]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: web, namespace: shop}
spec:
  selector: {matchLabels: {app: web}}
  template:
    # It makes all the load, on a machine that is busy with several clusters.
    metadata: {labels: {app: web}, annotations: {isthmus.dev/proxy-cpu: 100m}}
    spec:
      serviceAccountName: web
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=web]
          ports: [{name: http, containerPort: 8080}]
---
apiVersion: v1
kind: Namespace
metadata: {name: old}
---
apiVersion: v1
kind: Service
metadata: {name: stock, namespace: old}
spec:
  selector: {app: stock}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: stock, namespace: old}
spec:
  replicas: __ORDERS__
  selector: {matchLabels: {app: stock}}
  template:
    metadata: {labels: {app: stock}}
    spec:
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=$(POD_NAME)]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
          ports: [{name: http, containerPort: 8080}]
          readinessProbe: {httpGet: {path: /, port: http}, periodSeconds: 1}
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: caller, namespace: old}
spec:
  selector: {matchLabels: {app: caller}}
  template:
    metadata: {labels: {app: caller}}
    spec:
      containers:
        - name: app
          image: __IMAGE__
          args: [demo-app, "--listen=__WILDCARD__:8080", --region=__REGION__, --name=$(POD_NAME)]
          env: [{name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}]
