"""Tests Eureka's API with its Spring, Python and JavaScript clients."""
