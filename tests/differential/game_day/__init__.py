"""Tests a whole deployment by what its clients experience. See README.md."""
