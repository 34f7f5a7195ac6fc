"""An app whose migration sorts before that of the outbox."""
