"""Guards against large inputs, odd paths and text, interruptions, and faults of dependencies."""
