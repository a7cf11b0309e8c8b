# The story `services`. In a dual-stack cluster, the clients call a Service over each of its address families.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-services
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-services}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: lab-services}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 9000}, {name: udp, port: 9000, protocol: UDP}]
---
apiVersion: v1
kind: Service
metadata: {name: node-port, namespace: lab-services}
spec:
  type: NodePort
  ipFamilyPolicy: PreferDualStack
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: balanced, namespace: lab-services}
spec:
  type: LoadBalancer
  ipFamilyPolicy: PreferDualStack
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: alias, namespace: lab-services}
spec:
  type: ExternalName
  externalName: web.lab-services.svc.cluster.local
---
apiVersion: v1
kind: Service
metadata: {name: members, namespace: lab-services}
spec:
  clusterIP: None
  ipFamilyPolicy: PreferDualStack
  selector: {app: web}
  ports: [{name: http, port: 8080}, {name: tcp, port: 9000}]
---
# Single-stack, because kube-proxy keeps a separate affinity for each family.
apiVersion: v1
kind: Service
metadata: {name: sticky, namespace: lab-services}
spec:
  sessionAffinity: ClientIP
  selector: {app: web}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 9000}]
---
apiVersion: v1
kind: Service
metadata: {name: node-local, namespace: lab-services}
spec:
  internalTrafficPolicy: Local
  ipFamilyPolicy: PreferDualStack
  selector: {mixed: "true"}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: mixed, namespace: lab-services}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {mixed: "true"}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 9000}]
---
# Its endpoints are in endpoint-slice.yaml.
apiVersion: v1
kind: Service
metadata: {name: manual, namespace: lab-services}
spec:
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: primary, namespace: lab-services}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {role: primary}
  ports: [{name: http, port: 80, targetPort: 8080}, {name: tcp, port: 9000}]
---
apiVersion: v1
kind: Service
metadata: {name: probes, namespace: lab-services}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {probed: "true"}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: leaving, namespace: lab-services}
spec:
  ipFamilyPolicy: PreferDualStack
  selector: {leaving: "true"}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: unready, namespace: lab-services}
spec:
  publishNotReadyAddresses: true
  ipFamilyPolicy: PreferDualStack
  selector: {leaving: "true"}
  ports: [{name: http, port: 80, targetPort: 8080}]
---
apiVersion: v1
kind: Service
metadata: {name: unready-members, namespace: lab-services}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  ipFamilyPolicy: PreferDualStack
  selector: {leaving: "true"}
  ports: [{name: http, port: 8080}]
