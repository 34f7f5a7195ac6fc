"""Authentication, authorization, rate and concurrency limits, and the audit log."""
