{{- define "isthmus.mcsConditions" }}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status, reason, message, lastTransitionTime]
                    properties:
                      type: {type: string, maxLength: 316}
                      status: {type: string, enum: ["True", "False", Unknown]}
                      reason: {type: string, minLength: 1, maxLength: 1024}
                      message: {type: string, maxLength: 32768}
                      observedGeneration: {type: integer, format: int64, minimum: 0}
                      lastTransitionTime: {type: string, format: date-time}
{{- end }}

{{- define "isthmus.serviceExportVersion" }}
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Valid, type: string, jsonPath: '.status.conditions[?(@.type=="Valid")].status'}
        - {name: Ready, type: string, jsonPath: '.status.conditions[?(@.type=="Ready")].status'}
        - {name: Conflict, type: string, jsonPath: '.status.conditions[?(@.type=="Conflict")].status'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: Offers the Service of the same name and namespace to all clusters.
          type: object
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              properties:
                exportedLabels:
                  description: Labels that the ServiceImports get.
                  type: object
                  additionalProperties: {type: string}
                exportedAnnotations:
                  description: Annotations that the ServiceImports get.
                  type: object
                  additionalProperties: {type: string}
            status:
              type: object
              properties:
                {{- include "isthmus.mcsConditions" . }}
{{- end }}

{{- define "isthmus.serviceImportVersion" }}
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Type, type: string, jsonPath: .spec.type}
        - {name: IP, type: string, jsonPath: .spec.ips}
        - {name: Clusters, type: string, jsonPath: .status.clusters}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
      schema:
        openAPIV3Schema:
          description: A service that some cluster exports. Written by the controller only.
          type: object
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              required: [type, ports]
              properties:
                type: {type: string, enum: [ClusterSetIP, Headless]}
                ports:
                  type: array
                  x-kubernetes-list-type: atomic
                  items:
                    type: object
                    required: [port]
                    properties:
                      name: {type: string}
                      protocol: {type: string}
                      appProtocol: {type: string}
                      port: {type: integer, format: int32}
                ips: {type: array, maxItems: 2, items: {type: string}}
                ipFamilies: {type: array, maxItems: 2, items: {type: string}}
                sessionAffinity: {type: string}
                sessionAffinityConfig:
                  type: object
                  properties:
                    clientIP:
                      type: object
                      properties:
                        timeoutSeconds: {type: integer, format: int32}
                internalTrafficPolicy: {type: string}
                trafficDistribution: {type: string}
            status:
              type: object
              properties:
                clusters:
                  description: Who exports it.
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [cluster]
                  items:
                    type: object
                    required: [cluster]
                    properties:
                      cluster: {type: string}
                endpointSliceObjects: {type: string, enum: [Present, Absent]}
                {{- include "isthmus.mcsConditions" . }}
{{- end }}

{{- if .Values.mcs.crds }}
# Multi-Cluster Services API CRDs. Helm keeps them on uninstall, because deleting a CRD deletes all its objects. v1alpha1 has the
# same fields and is served for older clients.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceexports.multicluster.x-k8s.io
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ServiceExport, listKind: ServiceExportList, plural: serviceexports, singular: serviceexport, shortNames: [svcex, svcexport]}
  versions:
    - name: v1beta1
      served: true
      storage: true
      {{- include "isthmus.serviceExportVersion" . }}
    - name: v1alpha1
      served: true
      storage: false
      {{- include "isthmus.serviceExportVersion" . }}
---
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: serviceimports.multicluster.x-k8s.io
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: multicluster.x-k8s.io
  scope: Namespaced
  names: {kind: ServiceImport, listKind: ServiceImportList, plural: serviceimports, singular: serviceimport, shortNames: [svcim, svcimport]}
  versions:
    - name: v1beta1
      served: true
      storage: true
      {{- include "isthmus.serviceImportVersion" . }}
    - name: v1alpha1
      served: true
      storage: false
      {{- include "isthmus.serviceImportVersion" . }}
{{- end }}
