"""N-grams of words as a language model of the searches in JAX."""

from typing import Any, NamedTuple

import jax
import jax.numpy as jnp
import numpy as np

from ..graphs import spelling
from ..text import BLANK_ID


class WordModel(NamedTuple):
    """A `fusion.LabelModel` whose n-grams are looked up on the host, once in each step."""

    letters: spelling.Spelling

    def bind(self, params: None) -> "WordModel":
        """Returns the model unchanged: unlike a network, it has no parameters to bind."""
        del params
        return self

    def step(self, tokens: jax.Array, state: jax.Array) -> tuple[jax.Array, jax.Array]:
        """See `LabelModel.step`."""
        log_probs = jax.ShapeDtypeStruct((len(tokens), self.letters.width), jnp.float32)
        return jax.pure_callback(self._look_up, (log_probs, state), tokens, state)

    def initial_state(self, batch: int) -> jax.Array:
        """See `LabelModel.initial_state`."""
        return jnp.zeros((batch, spelling.STATE), jnp.float32)

    def _look_up(self, tokens: Any, state: Any) -> tuple[np.ndarray, np.ndarray]:
        """Calls `letters` for the rows with a label, and once for all those with the blank."""
        tokens, state = np.asarray(tokens), np.asarray(state)
        # The blank starts a sentence, whatever the state. A search fills its idle rows with it.
        is_blank = tokens == BLANK_ID
        sources = np.where(is_blank, is_blank.argmax(), np.arange(len(tokens)))
        needed, places = np.unique(sources, return_inverse=True)
        log_probs, next_state = self.letters(tokens[needed], state[needed])
        return log_probs[places], next_state[places]
