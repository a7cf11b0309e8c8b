apiVersion: v2
name: isthmus
description: "Isthmus, a service mesh over several clusters: a region's registry, gateways and sidecar injection"
type: application
version: 0.5.0
# The default image tag; image.tag overrides it.
appVersion: "0.5.0"
# Native sidecar containers are stable from this version.
kubeVersion: ">=1.33.0-0"
