"""Magnets of any cell and couplings: exchange tensors, further neighbors, files, transitions.

`SpinModel` has first neighbors only and more samplers; here any pair of sites may be coupled by any
3 x 3 matrix, as first-principles programs and fits of neutron scattering give them.  `read` makes a
`Crystal` from the file of such a program, and `transition_temperature` finds where it orders.

Example:
    >>> from gossamer.physics.spins.crystals import Shell, mean_field, with_shells
    >>> layer = with_shells("honeycomb", [Shell(4.5), Shell(0.36)], axis=0.5)  # meV
    >>> mean_field(layer)  # K, an upper estimate of the ordering temperature
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
