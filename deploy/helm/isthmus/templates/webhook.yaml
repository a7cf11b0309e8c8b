# Injects a sidecar into pods labeled isthmus.dev/inject=enabled, and into pods of namespaces with that label unless the pod is
# labeled "disabled". Other pods never reach the webhook, so they start even while the controller is down. The controller sets
# caBundle. A second call adapts the sidecar to containers that other webhooks have added.
apiVersion: admissionregistration.k8s.io/v1
kind: MutatingWebhookConfiguration
metadata:
  name: isthmus
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
  # Otherwise AKS extends the namespace selectors, and the next server-side apply conflicts with it.
  annotations: {admissions.enforcer/disabled: "true"}
webhooks:
  - name: namespace.inject.isthmus.dev
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: In, values: [enabled]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [isthmus-system, kube-system]}
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: NotIn, values: [disabled]}
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
    clientConfig:
      service: {name: isthmus-controller, namespace: isthmus-system, port: 443, path: /inject}
    admissionReviewVersions: [v1]
    failurePolicy: Fail
    reinvocationPolicy: IfNeeded
    sideEffects: None
  - name: pod.inject.isthmus.dev
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: NotIn, values: [enabled]}
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [isthmus-system, kube-system]}
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: In, values: [enabled]}
    rules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods], scope: Namespaced}
    clientConfig:
      service: {name: isthmus-controller, namespace: isthmus-system, port: 443, path: /inject}
    admissionReviewVersions: [v1]
    failurePolicy: Fail
    reinvocationPolicy: IfNeeded
    sideEffects: None
{{- if .Values.controller.validateRules }}
---
# Checks rule objects as `isthmus lint` does. While the controller is down, everything is admitted. Deletions and status updates
# never reach the webhook, and neither do Istio and Gateway API objects in Istio's namespaces. The controller sets caBundle.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata:
  name: isthmus
  labels: {app.kubernetes.io/name: isthmus-controller, app.kubernetes.io/component: controller, {{ include "isthmus.labels" . }}}
  # Otherwise AKS extends the namespace selectors, and the next server-side apply conflicts with it.
  annotations: {admissions.enforcer/disabled: "true"}
webhooks:
  - name: kinds.validate.isthmus.dev
    objectSelector:
      matchExpressions:
        - {key: isthmus.dev/validate, operator: NotIn, values: [disabled]}
    rules:
      - apiGroups: [isthmus.dev]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [egresspolicies, failoverpolicies, externalauthorizations, requestlimits, requestpriorities, rollouts,
          servicelevelobjectives, drillschedules, drills, tenants, peers]
    clientConfig:
      service: {name: isthmus-controller, namespace: isthmus-system, port: 443, path: /validate}
    admissionReviewVersions: [v1]
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
  - name: rules.validate.isthmus.dev
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: In, values: [enabled]}
        - {key: istio-injection, operator: NotIn, values: [enabled]}
        - {key: istio.io/dataplane-mode, operator: NotIn, values: [ambient]}
        - {key: istio.io/rev, operator: DoesNotExist}
    objectSelector: &objects
      matchExpressions:
        - {key: isthmus.dev/validate, operator: NotIn, values: [disabled]}
        - {key: istio.io/rev, operator: DoesNotExist}
    rules: &rules
      - apiGroups: [networking.istio.io, security.istio.io, telemetry.istio.io, gateway.networking.k8s.io]
        apiVersions: ["*"]
        operations: [CREATE, UPDATE]
        resources: [virtualservices, destinationrules, serviceentries, workloadentries, sidecars, envoyfilters, peerauthentications,
          authorizationpolicies, requestauthentications, telemetries, httproutes, grpcroutes, tlsroutes, tcproutes]
    clientConfig:
      service: {name: isthmus-controller, namespace: isthmus-system, port: 443, path: /validate}
    admissionReviewVersions: [v1]
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
  # Other namespaces may belong to another mesh, so their errors are only warnings. isthmus-system is the exception.
  - name: other-rules.validate.isthmus.dev
    namespaceSelector:
      matchExpressions:
        - {key: isthmus.dev/inject, operator: NotIn, values: [enabled]}
        - {key: istio-injection, operator: NotIn, values: [enabled]}
        - {key: istio.io/dataplane-mode, operator: NotIn, values: [ambient]}
        - {key: istio.io/rev, operator: DoesNotExist}
    objectSelector: *objects
    rules: *rules
    clientConfig:
      service: {name: isthmus-controller, namespace: isthmus-system, port: 443, path: /validate-other}
    admissionReviewVersions: [v1]
    failurePolicy: Ignore
    timeoutSeconds: 3
    sideEffects: None
{{- end }}
