"""The project that the backend is tested in."""
