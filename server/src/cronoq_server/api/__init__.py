"""The API layer: turns requests into engine events, and effects into responses."""
