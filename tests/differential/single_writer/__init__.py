"""Services with one active endpoint, against servers whose role the test sets."""
