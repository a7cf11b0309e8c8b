# The user of the story `dns`, outside the mesh.
apiVersion: v1
kind: Namespace
metadata: {name: lab-dns}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-dns}
---
apiVersion: v1
kind: Pod
metadata: {name: user, namespace: lab-dns}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity]}]
