"""Rate limits and priorities across replicas and regions."""
