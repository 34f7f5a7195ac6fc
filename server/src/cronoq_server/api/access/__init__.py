"""Who may call, on whose tasks, how often and how many at once; and the audit log."""
