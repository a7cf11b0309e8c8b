"""Failover and drills with a standby that is broken in ways that no health check shows."""
