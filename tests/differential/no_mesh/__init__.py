"""The same client and server, directly and through the mesh."""
