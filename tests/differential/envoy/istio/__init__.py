"""Translates Istio objects into Envoy configuration, as istiod does for sidecars with default mesh settings."""
