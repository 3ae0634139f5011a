from . import ray_runtime as ray_runtime
from . import runtime as runtime
from . import schemes as schemes
from . import stragglers as stragglers
from . import traces as traces
from ._optimizers import with_statistics as with_statistics
from .peers.peer import Peer as Peer
from .peers.peer import join as join
from .peers.status import Status as Status
from .rounds import run_delay_by_one as run_delay_by_one
from .simulation import Scheme as Scheme
from .simulation import replay as replay
from .simulation import simulate as simulate

# isort: split
# Kept for programs of earlier releases, outside the reference.
from .simulation import init_state as init_state
