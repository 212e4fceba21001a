"""The training scripts that the check runs."""
