"""Empty: Django sends `pre_migrate` only for apps that have this module."""
