"""The rules by which a table is read, where releases differ.

A resumed training run must read the same data from its table, so it keeps the rules of the release
that started it. A rule is needed only for a change in how a table is read that an earlier release
accepted. A form that raised an error, such as a title row, is read under all versions of the rules.
"""

import enum
import unicodedata

# What a spreadsheet shows, and exports, for a formula that failed: in English, then as the German,
# French, Spanish, Italian and Dutch Excel write the two most common ones, #N/A and #VALUE!.
ERROR_CELLS = frozenset(
    (
        *("#N/A", "#VALUE!", "#REF!", "#DIV/0!", "#NAME?", "#NUM!", "#NULL!", "#SPILL!", "#CALC!"),
        *("#NV", "#N/D", "#N/B", "#WERT!", "#VALEUR!", "#¡VALOR!", "#VALORE!", "#WAARDE!"),
    )
)

# Soft hyphens, word joiners and no-break spaces only tell a typesetter where a line may break.
_LINE_BREAK_HINTS = str.maketrans("\xa0\u202f", "  ", "\xad\u2060\ufeff")
_SPLIT_NAMES = {
    **dict.fromkeys(("validation", "valid", "val", "development", "eval"), "dev"),
    "training": "train",
    "testing": "test",
}


def fold_split(name: str) -> str:
    """The name of a split as it is compared: in lower case, with "dev" for "validation"."""
    return _SPLIT_NAMES.get(name.lower(), name.lower())


class TableRules(enum.IntEnum):
    """A version of the rules, named by the release that introduced it; runs store its number."""

    V0_1 = 1
    V0_2 = 2
    V0_3 = 3
    V0_4 = 4
    V0_11 = 5
    V0_12 = 6
    V0_13 = 7

    @property
    def reads_quotes(self) -> bool:
        """Whether quotes may enclose a cell between tabs; otherwise they are part of its text."""
        return self >= TableRules.V0_2

    @property
    def drops_apostrophes(self) -> bool:
        """Whether to drop the apostrophe that keeps a cell such as ``'=1`` from being a formula."""
        return self >= TableRules.V0_3

    @property
    def prefers_shown_sheet(self) -> bool:
        """Whether hidden sheets are passed over, and the active sheet comes before the first."""
        return self >= TableRules.V0_4

    @property
    def knows_comments(self) -> bool:
        """Whether ``# `` marks a comment even in a line that has a cell for each column.

        Then ``# split,text`` names the column "split", and ``# day two, late`` is no row.
        """
        return self >= TableRules.V0_4

    @property
    def drops_repeated_headers(self) -> bool:
        """Whether a row that repeats the header, as in joined files, is left out."""
        return self >= TableRules.V0_4

    @property
    def reads_clock_times(self) -> bool:
        """Whether ``00:01:02.5`` is a time; otherwise its row is unusable, and may be skipped."""
        return self >= TableRules.V0_4

    @property
    def follows_toolkits(self) -> bool:
        """Whether a speech corpus's manifest is read by the conventions of the tool that wrote it.

        This covers lhotse's speakers, languages and overlaps, Common Voice's ``clips`` and
        ``locale``, splits such as ``validation``, and the ``&amp;`` of subtitles.
        """
        return self >= TableRules.V0_11

    @property
    def ignores_soft_hyphens(self) -> bool:
        """Whether a soft hyphen, or a like invisible character, leaves its word whole."""
        return self >= TableRules.V0_11

    @property
    def decodes_with_pyav(self) -> bool:
        """Whether a run with these rules began by decoding M4A, WebM, WMA and FLV with PyAV.

        Earlier releases ran the user's ffmpeg program, which stops after the first of concatenated
        files, and whose lengths differ by milliseconds between its versions.
        """
        return self >= TableRules.V0_11

    @property
    def reads_numerals(self) -> bool:
        """Whether a transcript's "$25" is "twenty five dollars"; otherwise it is "two five"."""
        return self >= TableRules.V0_12

    @property
    def follows_timestamps(self) -> bool:
        """Whether a run with these rules began by dropping audio whose timestamps overlap.

        Clips that were concatenated without re-encoding can overlap. Earlier releases kept the
        overlaps, so that the decoded audio could be longer than the video plays.
        """
        return self >= TableRules.V0_12

    @property
    def checks_recordings(self) -> bool:
        """Whether a row is unusable if its recording is cut off, or far too short for its text."""
        return self >= TableRules.V0_12

    @property
    def reads_lone_durations(self) -> bool:
        """Whether a ``duration`` beside an empty ``start`` counts from the recording's beginning.

        Otherwise such a row has the whole recording.
        """
        return self >= TableRules.V0_12

    @property
    def checks_quoted_lines(self) -> bool:
        """Whether quotes may enclose a line break also where each line could be a row of its own.

        Otherwise such lines of a table with tabs, or with one column, are always rows.
        """
        return self >= TableRules.V0_12

    @property
    def keeps_numerals(self) -> bool:
        """Whether a transcript keeps "1984" and "=" as written, and ``%HESITATION`` is no word.

        Otherwise numerals are spelled out, see `reads_numerals`, and symbols are dropped.
        """
        return self >= TableRules.V0_13

    @property
    def allows_overshoot(self) -> bool:
        """Whether a segment may end slightly after its recording; otherwise its row is unusable."""
        return self >= TableRules.V0_13

    @property
    def decodes_in_order(self) -> bool:
        """Whether a recording's segments are cut from one pass over it, which also hashes it.

        Otherwise the decoder seeks each segment, which changes the samples of Opus slightly.
        """
        return self >= TableRules.V0_13

    @property
    def notices_cut_frames(self) -> bool:
        """Whether MP3, AC-3 or a transport stream is cut off if its last frame is incomplete."""
        return self >= TableRules.V0_13

    @property
    def reads_telephone_corpora(self) -> bool:
        """Whether Kaldi's decoding commands and Shorten are read; otherwise they may be skipped."""
        return self >= TableRules.V0_13

    def drop_break_hints(self, text: str) -> str:
        """Returns a text without soft hyphens and with plain spaces, if the rules ignore those."""
        return text.translate(_LINE_BREAK_HINTS) if self.ignores_soft_hyphens else text

    def clean(self, cell: str) -> str:
        """Normalizes a cell to NFC, without soft hyphens; an error such as ``#N/A`` becomes empty.

        Rules before release 0.4 leave the cell as it is, and those before 0.11 keep soft hyphens.
        """
        if self < TableRules.V0_4:
            return cell
        cell = self.drop_break_hints(cell)
        return "" if cell in ERROR_CELLS else unicodedata.normalize("NFC", cell)


CURRENT_RULES = TableRules.V0_13
