"""Compares transfers over a long link through the mesh and over plain TCP."""
