"""An app whose tasks Celery discovers."""
