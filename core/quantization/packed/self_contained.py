"""The one import by which `core` reaches a package above it.

The files of ``gossamer quantize`` include a graph, and the preprocessing of texts, images or audio.
That code stands above the fields, in `gossamer.standalone`, but users open its files with the same
`load_pretrained` as all others. Import this module only on meeting such a file.
"""

from ....standalone.model import StandaloneModel, load_model

__all__ = ["StandaloneModel", "load_model"]
