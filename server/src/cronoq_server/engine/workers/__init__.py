"""Worker sessions and the attempts that they hold."""
