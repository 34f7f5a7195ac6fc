"""Recurring schedules, their calendars, and fixed starts."""
