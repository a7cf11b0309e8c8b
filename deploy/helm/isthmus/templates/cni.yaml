{{- if and .Values.cni .Values.cni.enabled }}
{{- if not (and (and .Values.cni.confDir .Values.cni.binDir) (and .Values.cni.netnsDir .Values.cni.runDir)) }}
{{- fail "cni.confDir, binDir, netnsDir or runDir is missing; upgrade with --reset-then-reuse-values instead of --reuse-values" }}
{{- end }}
# The node agent of the CNI plugin, which applies pods' capture rules in place of a privileged init container.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: cni
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-cni, app.kubernetes.io/component: cni, {{ include "isthmus.labels" . }}}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: isthmus-cni
  labels: {app.kubernetes.io/name: isthmus-cni, app.kubernetes.io/component: cni, {{ include "isthmus.labels" . }}}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: isthmus-cni
  labels: {app.kubernetes.io/name: isthmus-cni, app.kubernetes.io/component: cni, {{ include "isthmus.labels" . }}}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: isthmus-cni}
subjects:
  - {kind: ServiceAccount, name: cni, namespace: isthmus-system}
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: isthmus-cni
  namespace: isthmus-system
  labels: {app.kubernetes.io/name: isthmus-cni, app.kubernetes.io/component: cni, {{ include "isthmus.labels" . }}}
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: isthmus-cni}
  template:
    metadata:
      labels: {app.kubernetes.io/name: isthmus-cni, app.kubernetes.io/component: cni, {{ include "isthmus.labels" . }}}
      annotations: {{ .Values.podAnnotations | toJson }}
    spec:
      serviceAccountName: cni
      automountServiceAccountToken: true
      # The agent must be able to start while the node's plugin chain is broken.
      hostNetwork: true
      imagePullSecrets: {{ .Values.image.pullSecrets | toJson }}
      # Every node that can run a sidecar needs the agent.
      nodeSelector: {kubernetes.io/os: linux}
      tolerations:
        - {operator: Exists}
{{- if .Values.cni.priorityClassName }}
      priorityClassName: {{ .Values.cni.priorityClassName | quote }}
{{- end }}
      containers:
        - name: agent
          image: {{ include "isthmus.image" . | quote }}
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          args:
            - cni
            - agent
            - --node=$(NODE_NAME)
            - {{ .Values.cni.confDir | printf "--conf-dir=%s" | quote }}
            - {{ .Values.cni.binDir | printf "--bin-dir=%s" | quote }}
            - {{ .Values.cni.netnsDir | printf "--netns-dir=%s" | quote }}
            - {{ .Values.cni.runDir | printf "--run-dir=%s" | quote }}
            - --ready=127.0.0.1:15029
          env:
            - name: ISTHMUS_LOG
              value: {{ .Values.log | quote }}
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
          # Tolerate slow probes, so that CPU pressure on a node does not restart the pod.
          livenessProbe:
            httpGet: {host: 127.0.0.1, path: /livez, port: 15029}
            timeoutSeconds: 10
            failureThreshold: 6
          readinessProbe:
            httpGet: {host: 127.0.0.1, path: /ready, port: 15029}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{ .Values.cni.resources | toJson }}
          securityContext:
            runAsUser: 0
            runAsGroup: 0
            runAsNonRoot: false
            readOnlyRootFilesystem: true
            # To enter a pod's network namespace, write its rules, and write to directories that root does not own.
            capabilities: {drop: [ALL], add: [SYS_ADMIN, NET_ADMIN, DAC_OVERRIDE]}
            seccompProfile: {type: RuntimeDefault}
            seLinuxOptions: {type: spc_t}
          terminationMessagePolicy: FallbackToLogsOnError
          # Each directory has the same path as on the node, because the installed files refer to each other by path.
          volumeMounts:
            - {name: conf, mountPath: {{ .Values.cni.confDir | quote }}}
            - {name: bin, mountPath: {{ .Values.cni.binDir | quote }}}
            - {name: run, mountPath: {{ .Values.cni.runDir | quote }}}
            - {name: netns, mountPath: {{ .Values.cni.netnsDir | quote }}, mountPropagation: HostToContainer}
      volumes:
        - name: conf
          hostPath: {type: DirectoryOrCreate, path: {{ .Values.cni.confDir | quote }}}
        - name: bin
          hostPath: {type: DirectoryOrCreate, path: {{ .Values.cni.binDir | quote }}}
        - name: run
          hostPath: {type: DirectoryOrCreate, path: {{ .Values.cni.runDir | quote }}}
        - name: netns
          hostPath: {type: DirectoryOrCreate, path: {{ .Values.cni.netnsDir | quote }}}
{{- end }}
