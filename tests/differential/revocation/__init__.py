"""Revokes identities among real processes, under the open connections of ordinary clients."""
