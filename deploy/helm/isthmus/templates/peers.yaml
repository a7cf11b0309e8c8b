# The Peer CRD. See crds.yaml for the other Isthmus kinds.
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata:
  name: peers.isthmus.dev
  annotations: {helm.sh/resource-policy: keep}
spec:
  group: isthmus.dev
  scope: Cluster
  names: {kind: Peer, listKind: PeerList, plural: peers, singular: peer}
  versions:
    - name: v1
      served: true
      storage: true
      subresources: {status: {}}
      additionalPrinterColumns:
        - {name: Connected, type: string, jsonPath: '.status.conditions[?(@.type=="Connected")].status'}
        - {name: Since, type: date, jsonPath: '.status.conditions[?(@.type=="Connected")].lastTransitionTime'}
        - {name: Message, type: string, jsonPath: '.status.conditions[?(@.type=="Connected")].message'}
      schema:
        openAPIV3Schema:
          description: Another region that this one is joined with, under its name. Deleting the object removes the peer.
          type: object
          properties:
            apiVersion: {type: string}
            kind: {type: string}
            metadata: {type: object}
            spec:
              type: object
              properties:
                tokenSecret:
                  description: >-
                    A Secret in isthmus-system whose key token has the output of isthmus peer token in the other region. It is needed only
                    until the regions are joined. If omitted, the other region joins this one.
                  type: string
                  maxLength: 253
                  pattern: '^[a-z0-9]([-.a-z0-9]*[a-z0-9])?$'
            status:
              type: object
              properties:
                {{- include "isthmus.conditions" . }}
