"""The scripts that the sections run."""
