"""The rate limit service, with stock Envoy as its client."""
