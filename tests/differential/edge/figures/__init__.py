"""Measurements. Each starts its own regions."""
