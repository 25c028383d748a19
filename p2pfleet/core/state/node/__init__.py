"""Node-wide state, and the dispatch of events to handlers."""
