# For production: survives the loss of a node or zone. The registry needs three nodes.
#
#   helm install isthmus … --values values-ha.yaml        or        isthmus install --ha …

ha: true
registry:
  replicas: 3
controller:
  replicas: 2
ingress:
  replicas: 2
sharedProxy:
  replicas: 2
