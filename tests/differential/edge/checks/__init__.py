"""Checks that pass or fail. They share one region and one ingress."""
