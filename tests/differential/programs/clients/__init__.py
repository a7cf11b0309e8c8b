"""Clients that print what they saw. They call the server at `$ADDRESS`."""
