"""Sequences: order per name, holds after failures, and superseding."""
