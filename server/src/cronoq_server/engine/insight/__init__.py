"""Read-only answers and figures: views, listings, load, quality and autoscaling."""
