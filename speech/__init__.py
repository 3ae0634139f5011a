"""Speech recognition with Parakeet, Whisper, LSTM transducers and hybrids; `load` opens any."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
