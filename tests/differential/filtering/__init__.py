"""A WAF, a bot filter and OPA, from their guides."""
