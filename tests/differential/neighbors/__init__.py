"""Other tenants and neighboring systems, as they really behave."""
