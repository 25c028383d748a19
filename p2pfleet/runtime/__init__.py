"""The trio shell around the core: delivers its events and carries out its effects."""
