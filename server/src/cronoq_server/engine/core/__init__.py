"""What every feature builds on: the state, the unit of work, records, statuses and timers."""
