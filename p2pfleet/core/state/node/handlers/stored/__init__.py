"""The handlers of stored jobs: after a restart, from their archive, and past their expiry."""
