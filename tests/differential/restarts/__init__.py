"""Restarts of the daemons on a machine, as their clients see them."""
