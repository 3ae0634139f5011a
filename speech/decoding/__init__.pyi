from .beam import NBest as NBest
from .beam import beam_search as beam_search
from .fusion import density_ratio as density_ratio
from .fusion import shallow_fusion as shallow_fusion
from .greedy import Hypotheses as Hypotheses
from .greedy import greedy_decode as greedy_decode
