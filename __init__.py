"""gossamer: light models and light training in JAX.

`core` has four-bit networks, gossip averaging and compressed gradients; `speech`, `vision`,
`language` and `physics` are the fields that use them. Each name is imported at its first use.
"""

import sys as _sys

import lazy_loader

from gossamer.core.moved_names import MovedModules as _MovedModules

__version__ = "0.5.0.dev0"
__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)

_sys.meta_path.append(_MovedModules())
