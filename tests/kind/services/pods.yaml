# The story `services`. The servers run server.py; the story runs client.py in the clients.
apiVersion: v1
kind: List
items:
  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: web, namespace: lab-services}
    spec:
      replicas: 2
      serviceName: members
      podManagementPolicy: Parallel
      selector: {matchLabels: {app: web}}
      template:
        metadata: {labels: {app: web, mixed: "true", probed: "true"}}
        spec:
          serviceAccountName: app
          terminationGracePeriodSeconds: 1
          volumes: &volumes [{name: scripts, configMap: {name: scripts}}, {name: tmp, emptyDir: {}}]
          containers: &server
            - name: app
              image: __SOFTWARE_IMAGE__
              command: &command [python3, /scripts/server.py]
              volumeMounts: &mounts [{name: scripts, mountPath: /scripts}, {name: tmp, mountPath: /tmp}]
              readinessProbe: {httpGet: {path: /ready, port: 8080}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1}

  # These two keep serving while they terminate.
  - apiVersion: v1
    kind: Pod
    metadata: {name: http-probe, namespace: lab-services, labels: {probed: "true", leaving: "true"}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 150
      volumes: *volumes
      containers: *server

  - apiVersion: v1
    kind: Pod
    metadata: {name: gated, namespace: lab-services, labels: {probed: "true", leaving: "true"}}
    spec:
      serviceAccountName: app
      readinessGates: [{conditionType: isthmus.dev/lab}]
      terminationGracePeriodSeconds: 150
      volumes: *volumes
      containers: *server

  - apiVersion: v1
    kind: Pod
    metadata: {name: tcp-probe, namespace: lab-services, labels: {probed: "true"}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers:
        - name: app
          image: __SOFTWARE_IMAGE__
          command: *command
          volumeMounts: *mounts
          readinessProbe: {tcpSocket: {port: 9001}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1}

  - apiVersion: v1
    kind: Pod
    metadata: {name: exec-probe, namespace: lab-services, labels: {probed: "true"}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers:
        - name: app
          image: __SOFTWARE_IMAGE__
          command: *command
          volumeMounts: *mounts
          readinessProbe: {exec: {command: [test, "!", -e, /tmp/unready]}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1}

  - apiVersion: v1
    kind: Pod
    metadata: {name: grpc-probe, namespace: lab-services, labels: {probed: "true"}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers:
        - name: app
          image: __SOFTWARE_IMAGE__
          command: *command
          volumeMounts: *mounts
          readinessProbe: {grpc: {port: 9002}, periodSeconds: 2, timeoutSeconds: 5, failureThreshold: 1}

  # It shares the clients' node, so that `internalTrafficPolicy: Local` always leaves them a pod.
  - apiVersion: v1
    kind: Pod
    metadata: {name: plain, namespace: lab-services, labels: {mixed: "true", isthmus.dev/inject: disabled}}
    spec:
      serviceAccountName: app
      nodeName: __NODE__
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers: *server

  - apiVersion: v1
    kind: Pod
    metadata: {name: meshed-client, namespace: lab-services}
    spec:
      serviceAccountName: app
      nodeName: __NODE__
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers: &client
        - {name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity], volumeMounts: *mounts}

  - apiVersion: v1
    kind: Pod
    metadata: {name: plain-client, namespace: lab-services, labels: {isthmus.dev/inject: disabled}}
    spec:
      serviceAccountName: app
      nodeName: __NODE__
      terminationGracePeriodSeconds: 1
      volumes: *volumes
      containers: *client
