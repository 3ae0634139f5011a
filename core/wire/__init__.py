"""What a compiled program sends between its devices."""
