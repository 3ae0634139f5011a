"""Four-bit quantization, gossip averaging and sparse gradients for JAX, with the systems of ten
papers.

`core` implements the three methods. `speech`, `vision`, `language` and `physics` contain the
applications, and `papers` contains the papers' experiments. All names are imported lazily.
"""  # noqa: D205, since the first sentence is longer than a line

import os as _os

import lazy_loader

from gossamer.core.guards.installation import warn_of_faults as _warn_of_faults

__version__ = "0.13.0.dev0"
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

# The wheel lacks the benchmarks' helpers. This variable names the folder `benchmarks` of a
# checkout, which then joins the namespace package of that name.
if _benchmarks := _os.environ.get("GOSSAMER_BENCHMARKS"):
    __path__.append(_os.path.dirname(_os.path.abspath(_benchmarks)))

_warn_of_faults()
