from .model.fields import energy as energy
from .model.lattice import Lattice as Lattice
from .model.materials import Magnet as Magnet
from .model.materials import find as find
from .model.model import Convention as Convention
from .model.model import SpinModel as SpinModel
from .model.model import to_model_energies as to_model_energies
from .observables.configurations import write_spins as write_spins
from .observables.curie import curie_temperature as curie_temperature
from .observables.curie import scan as scan
from .observables.estimates import magnon_energy as magnon_energy
from .observables.estimates import mean_field as mean_field
from .observables.estimates import random_phase as random_phase
from .observables.estimates import torelli_olsen as torelli_olsen
from .observables.hysteresis import hysteresis as hysteresis
from .observables.observables import average as average
from .observables.observables import dichroism as dichroism
from .observables.observables import snapshot as snapshot
from .samplers.clusters import swendsen_wang as swendsen_wang
from .samplers.clusters import wolff as wolff
from .samplers.dynamics import llg as llg
from .samplers.multispin import multispin_metropolis as multispin_metropolis
from .samplers.sampler import Sampler as Sampler
from .samplers.sampler import State as State
from .samplers.sampler import chain as chain
from .samplers.sampler import repeat as repeat
from .samplers.sharding import spread as spread
from .samplers.sweeps import heat_bath as heat_bath
from .samplers.sweeps import metropolis as metropolis
from .samplers.sweeps import over_relaxation as over_relaxation
from .samplers.tempering import tempering as tempering
from .study.textures import draw_spins as draw_spins

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .observables.curie import default_sampler as default_sampler
