"""Compares token verification with PyJWT."""
