"""Write results: one verifiable file for each unit, or all of them joined to the input's rows."""
