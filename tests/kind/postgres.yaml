# The story `postgres`. Nothing is persistent, and STRICT mutual TLS is the only authentication.
apiVersion: v1
kind: Namespace
metadata:
  name: lab-postgres
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: app, namespace: lab-postgres}
---
apiVersion: v1
kind: Service
metadata: {name: postgres, namespace: lab-postgres}
spec:
  selector: {statefulset.kubernetes.io/pod-name: postgres-0}
  ports: [{name: tcp, port: 5432}]
---
apiVersion: v1
kind: Service
metadata: {name: members, namespace: lab-postgres}
spec: {clusterIP: None, selector: {app: postgres}, ports: [{name: tcp, port: 5432}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: postgres, namespace: lab-postgres}
spec:
  # The replica starts once the primary is ready, so DNS does not cache the absence of its name.
  replicas: 2
  serviceName: members
  selector: {matchLabels: {app: postgres}}
  template:
    metadata: {labels: {app: postgres}}
    spec:
      serviceAccountName: app
      terminationGracePeriodSeconds: 1
      # PostgreSQL refuses root, and needs a user that /etc/passwd lists.
      securityContext: {runAsUser: 65534, runAsGroup: 65534}
      volumes: [{name: data, emptyDir: {}}]
      containers:
        - name: app
          image: __SOFTWARE_IMAGE__
          command:
            - sh
            - -ec
            - |
              bin=$(echo /usr/lib/postgresql/*/bin)
              rm -rf "$PGDATA"
              if [ "$POD_NAME" = postgres-0 ]; then
                "$bin/initdb" --username postgres --auth trust --no-locale --no-sync
                printf 'host all all all trust\nhost replication all all trust\n' >>"$PGDATA/pg_hba.conf"
              else
                until "$bin/pg_basebackup" --host postgres-0.members --username postgres --pgdata "$PGDATA" \
                  --write-recovery-conf --checkpoint fast --no-sync; do rm -rf "$PGDATA"; sleep 1; done
              fi
              exec "$bin/postgres" -h '*' -k /data -F -c shared_buffers=16MB
          env:
            - {name: POD_NAME, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: PGDATA, value: /data/postgres}
          ports: [{containerPort: 5432}]
          readinessProbe: {tcpSocket: {port: 5432}, periodSeconds: 1, timeoutSeconds: 5}
          volumeMounts: [{name: data, mountPath: /data}]
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: lab-postgres}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity]}]
---
apiVersion: v1
kind: Pod
metadata: {name: plain, namespace: lab-postgres, labels: {isthmus.dev/inject: disabled}}
spec:
  serviceAccountName: app
  terminationGracePeriodSeconds: 1
  containers: [{name: app, image: "__SOFTWARE_IMAGE__", command: [sleep, infinity]}]
