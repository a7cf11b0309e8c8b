"""The SPIFFE features, with go-spiffe and the Python client."""
