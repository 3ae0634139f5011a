from . import excitons as excitons
from . import spins as spins
from . import units as units
from .excitons import solve_exciton as solve_exciton
from .spins import curie_temperature as curie_temperature
