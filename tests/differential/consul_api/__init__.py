"""Consul's HTTP API and DNS names, with real clients."""
