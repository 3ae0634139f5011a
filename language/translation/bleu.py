"""BLEU of translations, as sacrebleu computes it by default (tok:13a, smooth:exp).

    BLEU = min(1, exp(1 - r / c)) (p_1 p_2 p_3 p_4)^(1/4)

p_n is the share of the translations' n-grams that their references have too, each counted at most
as often as there; c and r are the lengths of all translations and references.

References:
    K. Papineni et al., "BLEU: a Method for Automatic Evaluation of Machine Translation", ACL 2002.
    M. Post, "A Call for Clarity in Reporting BLEU Scores", 2018, arXiv:1804.08771.
"""

from collections.abc import Sequence

from ...core.guards import extras

ORDER = 4


def bleu(references: Sequence[str], translations: Sequence[str]) -> float:
    """BLEU of a corpus, from 0 to 100, with one reference for each translation.

    Example:
        >>> from gossamer.language.translation.bleu import bleu
        >>> round(bleu(["The cat sat on the mat."], ["The cat sat on the mat."]))
        100
    """
    if not references or len(references) != len(translations):
        raise ValueError(
            f"`translations` must be as many as `references`, at least one, got "
            f"{len(translations)} and {len(references)}."
        )
    with extras.needed("language"):
        from sacrebleu.metrics.bleu import BLEU  # late: only scoring needs it

    # `force` keeps it from warning of texts that look tokenized.
    return BLEU(max_ngram_order=ORDER, force=True).corpus_score(translations, [references]).score
