"""Rules that map words to one spelling before scoring: NIST's global mapping files, ``.glm``.

    UH-HUH  =>  %BCACK          / [ ] __ [ ] ;; affirmative token
    GONNA   =>  GOING TO        ;; anywhere
    HE'S    =>  [{HE IS / HE HAS}] / [ ] __ [ ]

A rule ``A => B / C __ D`` rewrites A as B between C and D. The text is scanned once from left to
right: at each position the first matching rule is applied and the scan continues after A; if none
matches, one character is copied. Matching ignores case.

Rules after ``;; INPUT_DEPENDENT_APPLICATION = "ctm"`` hold for texts of the kinds that match this
expression only: ``stm`` and ``ref`` for references, ``ctm`` and ``hyp`` for hypotheses.

References:
    NIST, Scoring Toolkit (SCTK) 2.4, GLM rules, rfilter1 and csrfilt.
"""

import collections
import functools
import os
import re
from collections.abc import Callable, Sequence
from typing import NamedTuple

from ...core.guards import limits
from ..corpora.sclite import read_text

KINDS = {"reference": ("stm", "ref"), "hypothesis": ("ctm", "hyp")}

_CONDITION = re.compile(r';;\s+INPUT_DEPENDENT_APPLICATION\s*=\s*"([^"]*)"')
_RULE = re.compile(
    r"\s*(?P<old>\[[^\]]*\]|.+?)\s*=>\s*(?P<new>\[[^\]]*\]|.*?)\s*"
    r"(?:/\s*(?P<before>\[[^\]]*\])?\s*__\s*(?P<after>\[[^\]]*\])?\s*)?"
)


class Rule(NamedTuple):
    """A string and its replacement, in upper case."""

    old: str
    new: str
    before: str = ""  # required left context
    after: str = ""


def read(path: str | os.PathLike[str], kind: str) -> list[Rule]:
    """Loads, in order, the ``.glm`` rules for one `kind`: ``reference`` or ``hypothesis``.

    Raises:
        ValueError: if the file cannot be read or a line is no rule.
    """
    rules, holds = [], True
    for number, line in enumerate(read_text(path).splitlines(), start=1):
        if condition := _CONDITION.match(line):
            try:
                holds = any(re.search(condition[1].lower(), name) for name in KINDS[kind])
            except re.error:
                raise ValueError(
                    f"{os.fspath(path)}, line {number}: must name kinds of input by a regular "
                    f"expression, got {condition[1][:80]!r}."
                ) from None
        content = line.split(";;")[0]
        if not content.strip() or content.lstrip().startswith("*") or not holds:
            continue
        match = len(content) <= limits.RULE and _RULE.fullmatch(content.upper())
        if not match:
            raise ValueError(
                f"{os.fspath(path)}, line {number}: must be `A => B / C __ D`, got {line[:80]!r}."
            )
        rules.append(Rule(*(_unquote(part or "") for part in match.groups())))
    return rules


def compile_rules(rules: Sequence[Rule]) -> Callable[[str], str]:
    """A function that uppercases a text, pads it with spaces and applies `rules`, tried in order.

    The text is scanned once. At each position the first rule whose string and contexts match is
    applied, and the scan goes on after it; a replacement is never rewritten.

    Example:
        >>> from gossamer.speech.scoring.word_mapping import Rule, compile_rules
        >>> rewrite = compile_rules([Rule("UH-HUH", "%BCACK", " ", " "), Rule("GONNA", "GOING TO")])
        >>> rewrite("uh-huh i'm gonna go")
        "%BCACK I'M GOING TO GO"
    """
    by_first_character: dict[str, list[Rule]] = collections.defaultdict(list)
    for rule in rules:
        by_first_character[rule.old[:1]].append(rule)

    def rewrite(text: str) -> str:
        # The spaces let a rule that asks for a word boundary match at both ends.
        text = f" {text.upper()} "
        pieces, position = [], 0
        while position < len(text):
            for old, new, before, after in by_first_character.get(text[position], ()):
                end = position + len(old)
                if (
                    text.startswith(old, position)
                    and text.startswith(after, end)
                    and text.endswith(before, 0, position)
                ):
                    pieces.append(new)
                    position = end
                    break
            else:
                pieces.append(text[position])
                position += 1
        return "".join(pieces).strip()

    return functools.cache(rewrite)


def _unquote(part: str) -> str:
    """The string between square brackets or quotes, which may begin or end with spaces."""
    part = part.strip()
    return part[1:-1] if len(part) > 1 and part[0] + part[-1] in ("[]", "''") else part
