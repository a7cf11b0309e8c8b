"""Reproduces the tasks of the Istio documentation with traffic. See docs/reference/istio-tasks.md."""
