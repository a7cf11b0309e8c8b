"""Compares a client with a sidecar to one without, against Kubernetes' own control plane and kube-proxy."""
