"""What benchmarks and tests measure with, and nothing else here needs.

Models of accelerators and clusters, readers of compiled programs, counted operations, other methods
for excitons, the agreement of explanations, and the large-batch study of images.
"""
