"""Spin models of two-dimensional magnets: models, samplers and observables.

    H = - J sum_<ij> (Sx Sx + Sy Sy + lambda Sz Sz) - J_perp sum S . S - K sum Sz^2 - mu B . sum S

with each bond once and unit spins; `SpinModel` holds the couplings and `Lattice` the film.
Samplers are pairs of `init` and `step`, runs are mapped over temperatures and replicas, and every
average comes with an error that knows of the autocorrelation.  Energies are in meV, temperatures in
K, fields in T, lengths in nm, times in ps.

Example:
    >>> from gossamer.physics.spins import Lattice, SpinModel, mean_field
    >>> lattice = Lattice("triangular", (24, 24))
    >>> model = SpinModel(lattice, exchange=36.1, anisotropy=3.61)
    >>> mean_field(model)  # K, an upper estimate; `curie_temperature` simulates the true one

References:
    X. Wang et al., "Ferromagnetism in 2D Vanadium Diselenide", 2021, arXiv:2104.07937.
"""

import lazy_loader

__getattr__, __dir__, __all__ = lazy_loader.attach_stub(__name__, __file__)
