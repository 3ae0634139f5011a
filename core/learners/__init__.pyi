from .engines import learner_sharding as learner_sharding
from .engines import parallelize as parallelize
from .engines import place as place
from .leading_axis import average as average
from .leading_axis import replicate as replicate
