# For `isthmus apply`: the clusters do not have Istio's kinds.
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: pay, namespace: shop}
spec:
  hosts: [pay]
  http:
    - fault: {delay: {fixedDelay: 700ms, percentage: {value: 50}}}
      route: [{destination: {host: pay}}]
