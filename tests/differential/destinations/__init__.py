"""Every kind of host as the source and destination of a rule, and what peers and fallbacks make of it."""
