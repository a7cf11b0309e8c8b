"""Access logs and traces at a collector, with their guide."""
