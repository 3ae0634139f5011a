"""Guards: size limits, unusual paths, control characters in text, and reports of dependencies."""
