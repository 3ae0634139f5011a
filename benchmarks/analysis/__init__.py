"""What benchmarks and tests measure with, and nothing else here needs.

Models of accelerators and clusters, readers of compiled programs, counted operations, other methods
for excitons, the agreement of explanations, and the large-batch study of images.
"""

from gossamer.core.moved_names import keep_attributes as _keep_attributes

_keep_attributes(__name__)
