"""State of the energy policy and of energy metering."""
