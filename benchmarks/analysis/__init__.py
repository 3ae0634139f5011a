"""What benchmarks and tests measure with, and nothing else here needs.

Readers of compiled programs and their rooflines, other methods for excitons, the agreement of
explanations, exact attribution and label checks, and a study of speech learners.
"""
