from . import distribute as distribute
from . import landscape as landscape
from . import numbered_batches as numbered_batches
from . import runner as runner
from . import weight_noise as weight_noise
from .checkpointer import Checkpointer as Checkpointer
from .elastic import run_elastic as run_elastic
from .loop import fit as fit
from .loop import staged as staged
from .step import TrainState as TrainState
from .step import init_state as init_state
from .step import train_step as train_step

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .loop import State as State
