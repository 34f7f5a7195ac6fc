"""Authentication, authorization, tenancy, rate and concurrency limits, and the audit log."""
