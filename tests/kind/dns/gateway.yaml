# The story `dns`, in two clusters.
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: users, namespace: shop}
spec:
  gatewayClassName: isthmus
  listeners: [{name: http, port: 80, protocol: HTTP}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: users, namespace: shop}
spec:
  parentRefs: [{name: users}]
  hostnames: [shop.lab.test]
  rules:
    - backendRefs: [{name: pay, port: 80}]
---
# Stands in for a load balancer. The port is the same in all clusters, because DNS returns only an address.
apiVersion: v1
kind: Service
metadata: {name: users-entry, namespace: shop}
spec:
  type: NodePort
  selector: {gateway.networking.k8s.io/gateway-name: users}
  ports: [{name: http, port: 80, nodePort: 30053}]
