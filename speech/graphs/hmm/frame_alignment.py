"""The training targets of a hybrid recognizer, with the HMM states and the words that they mean."""

import dataclasses

import numpy as np

from ..lexicon import Lexicon
from .tying import Tying


@dataclasses.dataclass(frozen=True, eq=False, repr=False)
class FrameAlignment:
    """The tied HMM state of each frame of a corpus's training split; see `align_frames`."""

    targets: tuple[np.ndarray | None, ...]  # int32 [frames] of each recording; None if it has none
    texts: tuple[str, ...]  # of each recording
    log_priors: np.ndarray  # float32 [num_pdfs], the log frequency of each state
    tying: Tying  # the decision trees, from phones in context to states
    lexicon: Lexicon  # the pronunciations of the texts' words
    lexicon_name: str  # where other words are looked up: "cmu", "graphemic" or a file
    language: str  # the code by which texts are normalized

    @property
    def num_pdfs(self) -> int:
        """The number of tied states, which is the number of an `AcousticModel`'s outputs."""
        return self.tying.num_pdfs
