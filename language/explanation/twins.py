"""Near twins: texts that share most of their words, and must not judge each other's labels.

A linear model learns the rare words of a text by heart, and so gives its twin the same label. But
tables hold twins just where a small difference changes the label: one premise with several
hypotheses, one review with several aspects. Three rules find them:

    equal     but for case and accents
    similar   by the cosine of their TF-IDF
    paired    two pairs have a text in common, which is a large part of each
"""

import collections
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
import scipy.sparse
from scipy.sparse import csgraph

from ..texts.column_choice import SEPARATOR

Links = tuple[np.ndarray, np.ndarray]  # indices of texts, and of a twin of each

# About the cosine of two texts of ten words that differ in one rare word. Unrelated texts stay far
# below: of the 6,920 snippets of SST-2, 27 reach it with another.
_MIN_COSINE = 0.7
# A word or bigram of more texts than this is no sign of twins. Passing over these keeps the search
# linear in the size of the table.
_MOST_TEXTS_OF_RARE_FEATURE = 50
_MIN_SHARE_OF_PAIR = 1 / 3  # of its characters; an aspect or a topic is shorter, and recurs anyway
_BLOCK = 256  # texts that are compared with all others at once


def group(texts: Sequence[str], tf_idf: Any, equal: np.ndarray) -> np.ndarray:
    """Numbers N texts so that chains of twins share a number.

    Args:
        texts: the two texts of a pair are joined by `SEPARATOR`.
        tf_idf: sparse [N, features], of unit norm.
        equal: [N] a number below N that equal texts share.

    Returns:
        [N] for each text the lowest number in `equal` of its chain.
    """
    total = len(texts)
    links = [*_link_similar(tf_idf), _link_paired(texts)]
    first, second = (equal[np.concatenate(ends)] for ends in zip(*links, strict=True))
    graph = scipy.sparse.csr_matrix((np.ones(len(first), bool), (first, second)), (total, total))
    _, chains = csgraph.connected_components(graph, directed=False)
    _, lowest = np.unique(chains, return_index=True)
    return lowest[chains[equal]]


def _link_similar(tf_idf: Any) -> Iterator[Links]:
    """Yields the texts that have a rare feature in common, and a high cosine."""
    num_texts_with = np.bincount(tf_idf.indices, minlength=tf_idf.shape[1])
    is_common = num_texts_with > _MOST_TEXTS_OF_RARE_FEATURE
    rare, common = tf_idf[:, ~is_common], tf_idf[:, is_common]
    texts_of_rare = rare.T.tocsr()
    common_norms = np.sqrt(np.ravel(common.power(2).sum(1)))
    for start in range(0, tf_idf.shape[0], _BLOCK):
        products = (rare[start : start + _BLOCK] @ texts_of_rare).tocoo()
        first, second = products.row + start, products.col
        # By Cauchy and Schwarz, the common features add at most the product of their norms.
        bounds = products.data + common_norms[first] * common_norms[second]
        may_be_twins = (first < second) & (bounds >= _MIN_COSINE)
        first, second = first[may_be_twins], second[may_be_twins]
        of_common = np.ravel(common[first].multiply(common[second]).sum(1))
        are_twins = products.data[may_be_twins] + of_common >= _MIN_COSINE
        yield first[are_twins], second[are_twins]


def _link_paired(texts: Sequence[str]) -> Links:
    """Links each pair to the first one that has one of its long texts too."""
    pairs_with = collections.defaultdict(list)
    for index, text in enumerate(texts):
        parts = text.casefold().split(SEPARATOR.casefold())
        if len(parts) > 1:
            shortest = _MIN_SHARE_OF_PAIR * sum(map(len, parts))
            for part in parts:
                if len(part) >= shortest:
                    pairs_with[part].append(index)
    links = [(indices[0], index) for indices in pairs_with.values() for index in indices[1:]]
    first, second = np.array(links, int).reshape(-1, 2).T
    return first, second
