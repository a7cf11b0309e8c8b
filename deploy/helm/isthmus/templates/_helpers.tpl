# Named templates. `isthmus install` renders them too, so they are always included with the root scope.
# `helm upgrade --reuse-values` omits the defaults of new values, so all templates must tolerate their absence.

# Pods and other objects carry these next to app.kubernetes.io/name. Selectors are immutable and use only the name.
{{- define "isthmus.labels" }}app.kubernetes.io/part-of: isthmus, app.kubernetes.io/instance: {{ .Release.Name | quote }}, app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}, app.kubernetes.io/managed-by: {{ .Release.Service }}{{ end }}

# The image of all components and sidecars.
{{- define "isthmus.image" }}{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}{{ if .Values.image.digest }}@{{ .Values.image.digest }}{{ end }}{{ end }}

# The controller's own default, which the chart does not pass, because an image of an earlier release rejects the key.
{{- define "isthmus.defaultSidecarResources" }}{"requests":{"cpu":"100m","memory":"32Mi"}}{{ end }}

# The image runs only on Linux.
{{- define "isthmus.nodeSelector" }}{{ merge (dict "kubernetes.io/os" "linux") (default (dict) .Values.nodeSelector) | toJson }}{{ end }}

# The parts that several CRDs share. Each has the indentation of the places that include it.
{{- define "isthmus.conditions" }}
                conditions:
                  type: array
                  x-kubernetes-list-type: map
                  x-kubernetes-list-map-keys: [type]
                  items:
                    type: object
                    required: [type, status]
                    properties:
                      type: {type: string}
                      status: {type: string}
                      reason: {type: string}
                      message: {type: string}
                      observedGeneration: {type: integer, format: int64}
                      lastTransitionTime: {type: string, format: date-time}
{{- end }}

{{- define "isthmus.acceptedColumns" }}
        - {name: Accepted, type: string, jsonPath: '.status.conditions[?(@.type=="Accepted")].status'}
        - {name: Age, type: date, jsonPath: .metadata.creationTimestamp}
        - {name: Message, type: string, priority: 1, jsonPath: '.status.conditions[?(@.type=="Accepted")].message'}
{{- end }}

{{- define "isthmus.workloadSelector" }}
                selector:
                  description: Selects the workloads in the namespace that this applies to. Defaults to all.
                  type: object
                  properties:
                    matchLabels:
                      description: Labels that a workload must have to be selected.
                      type: object
                      additionalProperties: {type: string}
{{- end }}

{{- define "isthmus.drillFields" }}
                    region:
                      description: The region to evacuate. Set exactly one of region, cutLink, gateway and fault.
                      type: string
                    cluster:
                      description: Evacuates only the endpoints in this cluster.
                      type: string
                    zone:
                      description: Evacuates only the endpoints in this zone.
                      type: string
                    service:
                      description: Evacuates only the endpoints of this service, such as pay.shop.
                      type: string
                    percent:
                      description: Percentage of the traffic to move. Defaults to 100.
                      type: integer
                      minimum: 1
                      maximum: 100
                    steps:
                      description: Instead of percent, ascending percentages that each last equally long.
                      type: array
                      maxItems: 10
                      items: {type: integer, minimum: 1, maximum: 100}
                    drain:
                      description: Also closes long-lived streams and TCP connections to the evacuated endpoints.
                      type: boolean
                    cutLink:
                      description: Disconnects this region's registry from a peer's. With data, requests cannot cross either.
                      type: object
                      required: [peer]
                      properties:
                        peer: {type: string}
                        data: {type: boolean}
                    gateway:
                      description: Takes one of this region's gateways out of use. With drain, its connections are closed.
                      type: object
                      required: [id]
                      properties:
                        id: {type: string}
                        drain: {type: boolean}
                    fault:
                      description: Adds a delay, errors or both to a service's endpoints in this region.
                      type: object
                      required: [service]
                      properties:
                        service: {type: string}
                        delay: {type: string}
                        errorPercent: {type: integer, minimum: 1, maximum: 100}
                        status: {type: integer, minimum: 500, maximum: 599}
                    reason: {type: string}
                    force:
                      description: Start even if requests are predicted to fail, or could not move.
                      type: boolean
                    minSuccess:
                      description: Ends the drill if any service's success rate falls below this percentage. ServiceLevelObjectives also act as guards.
                      type: number
                      minimum: 1
                      maximum: 100
                    maxP99:
                      description: Ends the drill if any service's p99 latency exceeds this, for example 300ms.
                      type: string
                    noGuards:
                      description: Disables the guards, so the drill continues even if clients are affected.
                      type: boolean
{{- end }}
