"""Compares Isthmus with stock Envoy, configured from the same objects as Istio would configure it.

`generate` makes seeded scenarios, `istio` translates their objects for Envoy, and `suite` sends each request through
both. The translation follows Istio's source and documentation, and must never be adjusted to what Isthmus does.
"""
