# The clusters of `isthmus kind up --ha`. Each registry pod needs its own node, so the control plane runs pods too.
kind: Cluster
apiVersion: kind.x-k8s.io/v1alpha4
nodes:
  - role: control-plane
    kubeadmConfigPatches:
      - '{kind: InitConfiguration, nodeRegistration: {taints: []}}'
  - role: worker
  - role: worker
