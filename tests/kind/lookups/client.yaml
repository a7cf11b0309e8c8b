# The client of the story `lookups`.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-lookups
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-lookups}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: lab-lookups}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity]}]
