from .augmentation import sequence_noise as sequence_noise
from .augmentation import spec_augment as spec_augment
from .length_perturbation import drop_and_insert as drop_and_insert
from .length_perturbation import length_perturb as length_perturb
from .mel import assemble as assemble
from .mel import extract as extract
from .mel import log_mel as log_mel
from .mel import normalize as normalize
