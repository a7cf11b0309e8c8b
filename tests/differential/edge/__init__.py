"""Tests and measures the ingress and the egress gateway with other people's programs."""
