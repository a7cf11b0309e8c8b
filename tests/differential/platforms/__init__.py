"""Imitations of what cloud providers do to an installation."""
