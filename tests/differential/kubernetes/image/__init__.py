"""The programs that run in pods. They use only the standard library."""
