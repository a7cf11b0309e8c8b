"""Tests that compare Isthmus with somebody else's definition of what is right. See README.md."""
