from .calibration import PhotocurrentFit as PhotocurrentFit
from .calibration import fit_photocurrent as fit_photocurrent
from .files.map_file import PhotocurrentMap as PhotocurrentMap
from .files.map_file import read_map as read_map
from .files.measured_file import Measured as Measured
from .files.spectra_file import read_spectra as read_spectra
from .fitting import Line as Line
from .fitting import fit_material as fit_material
from .keldysh import keldysh_potential as keldysh_potential
from .magnetic.levels import Level as Level
from .magnetic.levels import solve_magnetoexciton as solve_magnetoexciton
from .materials import Material as Material
from .materials import find as find
from .solver import Basis as Basis
from .solver import Spectrum as Spectrum
from .solver import State as State
from .solver import solve_exciton as solve_exciton
from .spectra import absorption as absorption
from .spectra import free_step as free_step
from .spectra import photocurrent as photocurrent

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .solver import DEFAULT_STATES as DEFAULT_STATES
from .solver import LETTERS as LETTERS
from .solver import TOLERANCE as TOLERANCE
from .solver import parse_state as parse_state
