from .study import Setup as Setup
from .study import Spectrum as Spectrum
from .study import Stack as Stack
from .study import study_spectra as study_spectra
