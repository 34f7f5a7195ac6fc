"""Feeds: the log and the live output of each attempt. They bypass the engine and its commits."""
