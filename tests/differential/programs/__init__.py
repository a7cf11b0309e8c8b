"""Real clients and servers, directly and through the mesh."""
