# The story `lookups`. Unlike `orders`, this Service does not exist in the client's cluster.
apiVersion: v1
kind: Service
metadata: {name: invoices, namespace: shop}
spec:
  selector: {app: orders}
  ports: [{name: http, port: 80, targetPort: http}]
---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: invoices, namespace: shop}
