"""Real clients call one application directly, through Envoy and through the ingress."""
