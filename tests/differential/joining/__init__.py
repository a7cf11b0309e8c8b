"""Adding machines to a region."""
