apiVersion: v1
kind: Service
metadata: {name: relabel, namespace: shop}
spec:
  selector: {app: relabel, role: primary}
  ports: [{name: http, port: 80, targetPort: http}]
