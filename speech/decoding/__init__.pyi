from .beam import NBest as NBest
from .beam import beam_search as beam_search
from .fusion import density_ratio as density_ratio
from .fusion import shallow_fusion as shallow_fusion
from .greedy import Hypotheses as Hypotheses
from .greedy import greedy_decode as greedy_decode

# isort: split
# Kept for programs of earlier releases, outside the reference.
from . import recognizer as recognizer
from .greedy import greedy_decode_part as greedy_decode_part
