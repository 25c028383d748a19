"""Preview an energy policy on recorded telemetry: replay, summary and chart."""
