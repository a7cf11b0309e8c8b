# The story `hung`. The application has no probe: one that passes through the sidecar would also make the pod unready.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-hung
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-hung}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: lab-hung}
spec:
  serviceAccountName: app
  # Lets the application's container send signals to the sidecar.
  shareProcessNamespace: true
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity]}]
