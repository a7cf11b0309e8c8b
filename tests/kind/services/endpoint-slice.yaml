apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: manual, namespace: lab-services, labels: {kubernetes.io/service-name: manual}}
addressType: __FAMILY__
ports: [{name: http, port: 8080}]
endpoints:
  - {addresses: ["__MESHED_ADDRESS__"], conditions: {ready: true}}
  - {addresses: ["__PLAIN_ADDRESS__"], conditions: {ready: __PLAIN_READY__}}
