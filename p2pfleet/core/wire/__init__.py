"""The wire format: canonical MessagePack, message types, and topic and protocol names."""
