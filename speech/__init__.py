"""Speech recognition with Whisper, transducers and hybrid models; `load` opens any of them."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
