"""Run a node in the background: as a systemd unit, or through a login item and a supervisor."""
