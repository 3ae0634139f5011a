"""Renames the words of an n-gram model, as from capitals to lower case, or leaves some out.

Words that get the same name become one. An n-gram then has the joint probability of its spellings,
divided by that of its history's spellings:

    p(w | h) = sum_ij P(h_i) p(w_j | h_i) / sum_i P(h_i)

The first sum runs over the listed n-grams; new back-off weights distribute the rest.
"""

import os
import unicodedata
from collections.abc import Callable

import numpy as np

from . import arpa, back_off
from .ngram import SPECIAL, NGram


def read_words(path: str | os.PathLike[str]) -> NGram:
    """Reads an ARPA file of words in any letter case; they are in lower case, as transcripts."""
    return respell(arpa.read_arpa(path), lambda word: unicodedata.normalize("NFC", word.lower()))


def respell(model: NGram, spell: Callable[[str], str | None]) -> NGram:
    """Returns a model with other spellings. Unless words merge, all probabilities stay as they are.

    Args:
        model: any back-off model.
        spell: gives a word's new spelling, or None to leave out all n-grams that have the word.
    """
    spellings = (*SPECIAL, *map(spell, model.words[len(SPECIAL) :]))
    if spellings == model.words:
        return model
    kept = [word for word in spellings if word is not None]
    words = (*SPECIAL, *sorted({*kept} - {*SPECIAL}))
    ids = {word: number for number, word in enumerate(words)}
    new_ids = np.array([-1 if word is None else ids[word] for word in spellings])
    has_merges = len(words) < len(kept)

    root, zero = np.zeros(1, np.int64), np.zeros(1)
    result = NGram(words, root, root, root, zero, zero, (0, 1))
    new_nodes = np.full(model.offsets[-1], -1)  # of each node of `model`; -1 if it is left out
    new_nodes[0] = 0
    log_joints, new_log_joints = np.zeros(model.offsets[-1]), zero  # of the nodes of both models
    for length in range(1, model.order + 1):
        nodes = np.arange(*model.offsets[length : length + 2])
        log_joints[nodes] = log_joints[model.parents[nodes]] + model.log_probs[nodes]
        parents, last_words = new_nodes[model.parents[nodes]], new_ids[model.last_words[nodes]]
        is_kept = (parents >= 0) & (last_words >= 0)
        nodes, keys = nodes[is_kept], (parents * len(words) + last_words)[is_kept]

        # N-grams with the same key merge. Sorted keys are also the order that the trie needs.
        keys, firsts, places = np.unique(keys, return_index=True, return_inverse=True)
        parents, last_words = np.divmod(keys, len(words))
        new_nodes[nodes] = result.offsets[-1] + places
        merged = np.full(len(keys), -np.inf)
        np.logaddexp.at(merged, places, log_joints[nodes])
        new_log_joints = np.concatenate([new_log_joints, merged])

        if has_merges:
            log_probs = np.minimum(merged - new_log_joints[parents], 0)
        else:
            log_probs = model.log_probs[nodes[firsts]]
        if has_merges and length > 1:
            result = back_off.extend(result, parents, last_words, log_probs)
            continue
        # A single word backs off to the root, which is its parent too.
        suffixes = result.locate(result.suffixes[parents], last_words)[0] if length > 1 else parents
        log_backoffs = np.zeros(len(keys)) if has_merges else model.log_backoffs[nodes[firsts]]
        result = back_off.append_order(
            result, parents, last_words, suffixes, log_probs, log_backoffs
        )
    return result
