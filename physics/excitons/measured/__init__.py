"""Measured spectra of excitons: their lines are fitted and named, and a material fitted to them."""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
