"""Asynchronous training: peers in one's own loop, threads, Ray actors, and exact simulation."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
