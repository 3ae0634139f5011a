"""Excitons of two-dimensional crystals in an electric or a magnetic field.

`solve_exciton` gives energies, ionization widths and oscillator strengths, differentiable in all
that describes the material; `absorption` and `photocurrent` build spectra from them.
`solve_magnetoexciton` gives levels, radii and Zeeman shifts in a magnetic field.
`read_spectra` and `read_map` read measurements from files.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
