"""What the benchmark scripts share: timing, peers, errors and plots."""
