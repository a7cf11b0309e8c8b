apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: orders, namespace: data}
spec: {address: 192.0.2.7, labels: {app: orders}}
---
apiVersion: isthmus.dev/v1
kind: ServiceSelector
metadata: {name: orders, namespace: data}
spec: {selector: {app: orders}, accounts: [], ports: [{name: sql, port: 5432, protocol: tcp}]}
---
apiVersion: isthmus.dev/v1
kind: FailoverPolicy
metadata: {name: pay, namespace: shop}
spec: {service: pay, allowedRegions: [eu, us]}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: strict, namespace: shop}
spec: {mtls: {mode: STRICT}}
---
apiVersion: isthmus.dev/v1
kind: ServiceLevelObjective
metadata: {name: orders, namespace: data}
spec: {successRate: 99.9, days: 30}
