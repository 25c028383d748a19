"""Event handlers (``on_*``) by topic, and the steps that they share. ``node`` dispatches them."""
