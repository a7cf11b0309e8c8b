"""Apply sets in several regions, with their guide, Helm and OpenTofu."""
