"""Regions under an external CA, with OpenSSL and Vault."""
