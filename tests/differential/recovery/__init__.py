"""Machines that come back without a person, and those that must not."""
