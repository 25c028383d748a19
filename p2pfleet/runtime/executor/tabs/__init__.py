"""Run units in browser tabs: the owner's as further slots, and visitors' under their own keys."""
