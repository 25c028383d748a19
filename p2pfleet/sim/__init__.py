"""The deterministic simulator: real node cores, driven by one event queue and one seed."""
