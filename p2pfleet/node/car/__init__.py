"""Set up a car's telemetry source, for the terminal and the dashboard alike."""
