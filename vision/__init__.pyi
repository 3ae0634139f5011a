from .batching import batches as batches
from .batching import evaluation_batches as evaluation_batches
from .classifier import load as load
from .data import open_data as open_data
from .models import create as create
from .models.torch_weights import from_torch as from_torch
from .prediction import classify as classify
