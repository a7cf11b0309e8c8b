"""The applications and clients. They run on the machines, and know nothing about Isthmus."""
