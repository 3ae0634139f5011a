"""What stands between gossamer and input from outside: limits, odd paths, and text that acts."""
