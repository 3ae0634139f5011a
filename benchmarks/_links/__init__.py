"""The parts of the benchmark `slow_link`."""
