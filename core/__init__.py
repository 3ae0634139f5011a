"""Transforms and training tools for arrays and pytrees, independent of any application."""

import lazy_loader

from .moved_names import keep_attributes as _keep_attributes

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
_keep_attributes(__name__)
