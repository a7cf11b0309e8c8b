"""The guide "Switch regions with users and database", and single-active services beside HAProxy."""
