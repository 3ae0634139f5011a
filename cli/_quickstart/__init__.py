"""What ``gossamer quickstart`` and ``make demo`` run: a program to copy, and its report."""
