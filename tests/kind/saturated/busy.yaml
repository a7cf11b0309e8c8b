# Uses all CPU time that the node's other pods leave.
apiVersion: v1
kind: Pod
metadata: {name: busy, namespace: lab-saturated, labels: {isthmus.dev/inject: disabled}}
spec:
  serviceAccountName: app
  nodeName: __NODE__
  terminationGracePeriodSeconds: 1
  # Ends it if the lab is interrupted.
  activeDeadlineSeconds: 1200
  containers:
    - name: app
      image: __SOFTWARE_IMAGE__
      command: [sh, -c, "for core in $(seq $(nproc)); do while :; do :; done & done; wait"]
      resources: {requests: {cpu: 50m}}
