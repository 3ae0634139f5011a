"""Manifests of the LDC's corpora of English telephone conversations.

    switchboard.tsv  utterances for `corpus.manifest`: Switchboard-1 (and Fisher) to train on, 2% of
                     the conversations for dev, and Hub5'00, or else other 2%, for test
    switchboard.stm  the reference of Hub5'00, and its rules, for `sclite_report`
    switchboard.glm
    sentences.txt    the training transcripts, Fisher's too, for a language model

The recordings are not copied.
"""

import dataclasses
import os
import pathlib
from collections.abc import Iterable, Sequence

from ...core.files import whole_file
from .._written import make_target
from . import conversations, fisher, hub5, sclite, switchboard
from .conversations import Gathered

NAME = "switchboard"

Folders = Sequence[str | os.PathLike[str]]


@dataclasses.dataclass(frozen=True)
class Sources:
    """Locations of the corpora, in any arrangement of discs.

    Attributes:
        audio: Switchboard-1 (LDC97S62).
        transcripts: Switchboard-1's, by Mississippi State University, with their dictionary.
        hub5_audio: Hub5'00 (LDC2002S09).
        hub5_transcripts: its reference (LDC2002T43).
        fisher_audio: Fisher English (LDC2004S13, LDC2005S13).
        fisher_transcripts: Fisher English (LDC2004T19, LDC2005T19).
    """

    audio: Folders
    transcripts: Folders
    hub5_audio: Folders = ()
    hub5_transcripts: Folders = ()
    fisher_audio: Folders = ()
    fisher_transcripts: Folders = ()

    def check(self) -> None:
        """Refuses audio without transcripts."""
        if not self.audio or not self.transcripts:
            raise ValueError("`audio` and `transcripts` must each name a folder of Switchboard-1.")
        if bool(self.hub5_audio) != bool(self.hub5_transcripts):
            raise ValueError("`hub5_audio` and `hub5_transcripts` must both be given, or neither.")
        if len(self.hub5_transcripts) > 1:
            raise ValueError("`hub5_transcripts` must name one folder, as there is one reference.")
        if self.fisher_audio and not self.fisher_transcripts:
            raise ValueError("`fisher_audio` needs `fisher_transcripts`.")


def build(folder: str | os.PathLike[str], sources: Sources) -> Gathered:
    """Writes the manifest, the reference and the sentences into `folder`, which it creates.

    Raises:
        AudioError: if a recording cannot be read.
        ValueError: if a folder is incomplete, or a transcript is malformed.
    """
    sources.check()
    with_hub5 = bool(sources.hub5_audio)

    def choose_split(segment: conversations.Segment) -> str:
        return conversations.split_by_hash(segment.recording, test=not with_hub5)

    segments = (
        segment for path in sources.transcripts for segment in switchboard.read_transcripts(path)
    )
    gathered = conversations.gather(segments, _find_recordings(sources.audio), choose_split)
    fisher_segments: Iterable[conversations.Segment] = (
        segment for path in sources.fisher_transcripts for segment in fisher.read_transcripts(path)
    )
    sentences = [row.segment.text for row in gathered.rows if row.split == "train"]
    if sources.fisher_audio:
        from_fisher = conversations.gather(
            fisher_segments, _find_recordings(sources.fisher_audio), lambda _: "train"
        )
        gathered.extend(from_fisher)
        sentences += [row.segment.text for row in from_fisher.rows]
    else:
        sentences += filter(None, (make_target(segment.text, "en") for segment in fisher_segments))
    folder = pathlib.Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    if with_hub5:
        (path,) = sources.hub5_transcripts
        evaluation = hub5.read_reference(path)
        recordings = _find_recordings(sources.hub5_audio)
        gathered.extend(conversations.gather(evaluation.segments, recordings, lambda _: "test"))
        sclite.write_stm(folder / f"{NAME}.stm", evaluation.reference)
        if evaluation.rules is not None:
            whole_file.write_bytes(folder / f"{NAME}.glm", evaluation.rules.read_bytes())
    whole_file.write_text(folder / "sentences.txt", "".join(f"{text}\n" for text in sentences))
    conversations.write(folder / f"{NAME}.tsv", gathered.rows)
    return gathered


def _find_recordings(folders: Folders) -> dict[str, pathlib.Path]:
    """The recordings below all `folders`, by name."""
    return {
        name: path
        for folder in folders
        for name, path in conversations.find_recordings(folder).items()
    }
