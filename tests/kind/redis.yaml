# The story `redis`. Nothing is persistent. The story configures the Sentinels once it knows the primary's address.
apiVersion: v1
kind: List
items:
  - apiVersion: v1
    kind: Namespace
    metadata:
      name: lab-redis
      labels: {isthmus.dev/inject: enabled, pod-security.kubernetes.io/enforce: restricted}
  - apiVersion: v1
    kind: ServiceAccount
    metadata: {name: app, namespace: lab-redis}
  - apiVersion: v1
    kind: Service
    metadata: {name: redis, namespace: lab-redis}
    spec:
      clusterIP: None
      publishNotReadyAddresses: true
      selector: {app: redis}
      ports: [{name: tcp, port: 6379}]
  - apiVersion: v1
    kind: Service
    metadata: {name: sentinel, namespace: lab-redis}
    spec: {clusterIP: None, selector: {app: sentinel}, ports: [{name: tcp, port: 26379}]}

  # Not a StatefulSet, so that the primary stays down when the story deletes it.
  - apiVersion: v1
    kind: Pod
    metadata: {name: redis-0, namespace: lab-redis, labels: {app: redis}}
    spec:
      hostname: redis-0
      subdomain: redis
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      securityContext: &pod-security {runAsNonRoot: true, runAsUser: 65534, runAsGroup: 65534, seccompProfile: {type: RuntimeDefault}}
      volumes: &volumes [{name: data, emptyDir: {}}]
      containers: &redis
        - name: app
          image: __SOFTWARE_IMAGE__
          command:
            - sh
            - -c
            - |
              [ "$POD_NAME" = redis-0 ] || primary="--replicaof redis-0.redis.lab-redis.svc.cluster.local 6379"
              # Over IPv4, the primary must learn the replica's address from the connection. Over IPv6 it cannot.
              case $POD_IP in *:*) announce="--replica-announce-ip $POD_IP" ;; esac
              exec redis-server --dir /data --protected-mode no --save '' --repl-diskless-sync-delay 0 $primary $announce
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: POD_IP, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports: [{containerPort: 6379}]
          readinessProbe: {tcpSocket: {port: 6379}, periodSeconds: 1, timeoutSeconds: 5}
          securityContext: &security {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts: &mounts [{name: data, mountPath: /data}]
  - apiVersion: v1
    kind: Pod
    metadata: {name: redis-1, namespace: lab-redis, labels: {app: redis}}
    spec:
      hostname: redis-1
      subdomain: redis
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      securityContext: *pod-security
      volumes: *volumes
      containers: *redis

  - apiVersion: apps/v1
    kind: StatefulSet
    metadata: {name: sentinel, namespace: lab-redis}
    spec:
      replicas: 3
      serviceName: sentinel
      podManagementPolicy: Parallel
      selector: {matchLabels: {app: sentinel}}
      template:
        metadata: {labels: {app: sentinel}}
        spec:
          serviceAccountName: app
          terminationGracePeriodSeconds: 1
          securityContext: *pod-security
          volumes: *volumes
          containers:
            - name: app
              image: __SOFTWARE_IMAGE__
              command: [sh, -c, "echo 'protected-mode no' >/data/sentinel.conf && exec redis-server /data/sentinel.conf --sentinel"]
              ports: [{containerPort: 26379}]
              readinessProbe: {tcpSocket: {port: 26379}, periodSeconds: 1, timeoutSeconds: 5}
              securityContext: *security
              volumeMounts: *mounts

  - apiVersion: v1
    kind: Pod
    metadata: {name: plain, namespace: lab-redis, labels: {isthmus.dev/inject: disabled}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      securityContext: *pod-security
      containers:
        - {name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity], securityContext: *security}
