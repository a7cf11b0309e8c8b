"""Seeded objects and requests. No expected result depends on timing or on a random choice of a proxy."""
