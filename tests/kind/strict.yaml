# For `isthmus apply`: the clusters do not have Istio's kinds.
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: default, namespace: __NAMESPACE__}
spec: {mtls: {mode: STRICT}}
