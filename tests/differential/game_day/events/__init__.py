"""Everything that can happen to the deployment."""
