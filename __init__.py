"""Four-bit quantization, gossip averaging and sparse gradients for JAX, with the systems of ten
papers.

`core` implements the three methods. `speech`, `vision`, `language` and `physics` contain the
applications, and `papers` contains the papers' experiments. All names are imported lazily.
"""  # noqa: D205, since the first sentence is longer than a line

import sys as _sys

import lazy_loader

from gossamer.core.installation import warn_of_faults as _warn_of_faults
from gossamer.core.moved_names import MovedModules as _MovedModules
from gossamer.core.moved_names import keep_attributes as _keep_attributes

__version__ = "0.11.0.dev0"
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

_sys.meta_path.append(_MovedModules())
_keep_attributes(__name__)
_warn_of_faults()
