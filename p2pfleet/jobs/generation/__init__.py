"""The publisher's side of text generation."""
