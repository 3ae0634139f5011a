"""A trained transducer, from waveform to text, and its packed file.

A packed recognizer is one safetensors file: the parameters in half precision or as packed codes
(see `packing`), and in the header the configuration and the vocabulary as JSON.  It is a tenth of
a training checkpoint or less and holds no code.
"""

import itertools
import json
import os
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import cattrs
import jax
import numpy as np

from ...core.quantization.files import packing, policy_description
from ...core.quantization.policy import Policy
from ..audio import pauses, waveform_batches
from ..config import private_paths, stored_paths
from ..config.packed_recognizer import (
    FORMAT,
    FORMATS,
    REMEDY,
    TRUNK_FORMAT,
    read_header,
    shipped_file,
)
from ..config.packed_recognizer import shipped as shipped
from ..config.run import DataConfig, SpeechConfig, warn_without_sides
from ..features.front_end import batch_inputs
from ..features.mel import HOP_SECONDS, STACK
from ..networks.policies import LSTM_POLICIES, with_policy
from ..networks.transducer import Transducer
from ..runtime import shape_checks, trunk
from ..text import Vocabulary
from ..transcriber.label_limits import LabelLimits
from ..transcriber.transcriber import Search
from ..transcript import Transcript, join_pieces
from .beam import NBest, search_within
from .fusion import FusedModels
from .greedy import greedy_decode


class Recognizer(NamedTuple):
    """A transducer with its configuration and vocabulary."""

    config: SpeechConfig
    vocabulary: Vocabulary
    params: Any  # the transducer's variables: float32, or codes and clips if quantized
    policy: Policy | None = None  # in place of `config.quantize`, which cannot name an edited one

    @property
    def model(self) -> Transducer:
        """The transducer that ``params`` belong to."""
        in_float = Transducer(self.config.model, len(self.vocabulary))
        return with_policy(in_float, self.policy or self.config.quantize)


def transcribe(
    recognizer: Recognizer,
    waveforms: Sequence[np.ndarray],
    *,
    max_seconds: float | None = None,
    beam: int = 1,
    language_models: FusedModels | None = None,
    cached: bool = False,
    moments: Sequence[np.ndarray] | None = None,
) -> list[Transcript]:
    """Transcribes recordings in batches.

    Args:
        recognizer: the model.
        waveforms: recordings ``[samples]`` in [-1, 1] at the recognizer's sample rate.
        max_seconds: longer recordings are cut at their pauses into pieces of at most this length;
            by default 12 seconds, or 20 with a frozen encoder.
        beam: beam width; 1 is greedy search.
        language_models: fused into the beam search; over the recognizer's labels.
        cached: cache the frozen encoder's outputs, for recordings that are decoded repeatedly.
        moments: of each recording's side, for a model that normalizes by those; see `Utterances`.

    Returns:
        One transcript per recording, in order.

    Raises:
        ValueError: if `beam` is not positive, or 1 with language models.
    """
    lists = transcribe_nbest(
        recognizer,
        waveforms,
        max_seconds=max_seconds,
        beam=beam,
        nbest=1,
        language_models=language_models,
        cached=cached,
        moments=moments,
    )
    return [transcripts[0] for transcripts in lists]


def transcribe_nbest(
    recognizer: Recognizer,
    waveforms: Sequence[np.ndarray],
    *,
    max_seconds: float | None = None,
    beam: int = 16,
    nbest: int = 5,
    language_models: FusedModels | None = None,
    cached: bool = False,
    moments: Sequence[np.ndarray] | None = None,
) -> list[list[Transcript]]:
    """Transcribes recordings into n-best lists; the lists of a recording's pieces are combined.

    `nbest` is the most transcripts of a recording; `transcribe` explains the other arguments.

    Returns:
        For each recording 1 to ``nbest`` transcripts with distinct texts, the best first.

    Raises:
        ValueError: if `beam` or `nbest` is not positive, `nbest` is larger than `beam`, or there
            are language models and no beam.
    """
    Search(beam=beam, nbest=nbest)  # validates the options
    if beam == 1 and language_models is not None:
        raise ValueError("`beam` must be above 1 with `language_models`, for instance 8.")
    sample_rate = recognizer.config.data.sample_rate
    max_seconds = recognizer.config.model.longest_seconds if max_seconds is None else max_seconds
    cuts = [pauses.cut(recording, sample_rate, max_seconds=max_seconds) for recording in waveforms]
    pieces = [
        waveform[start:end]
        for waveform, cut in zip(waveforms, cuts, strict=True)
        for start, end in itertools.pairwise(cut)
    ]
    starts = [start for cut in cuts for start in cut[:-1]]
    owners = [number for number, cut in enumerate(cuts) for _ in cut[:-1]]
    if moments is None:
        warn_without_sides(recognizer.config.data)
    transcripts: list[list[Transcript]] = [[] for _ in pieces]
    for members in waveform_batches.group(pieces, sample_rate):
        batch = [pieces[index] for index in members]
        of_batch = None if moments is None else np.stack([moments[owners[i]] for i in members])
        sequences = _read(recognizer, batch, beam, nbest, language_models, cached, of_batch)
        for row, index in enumerate(members):
            transcripts[index] = _transcripts(
                recognizer, sequences, row, starts[index] / sample_rate
            )
    parts = iter(transcripts)
    return [join_pieces(list(itertools.islice(parts, len(cut) - 1)), nbest) for cut in cuts]


@partial(jax.jit, static_argnums=(0, 1, 2, 3))
def decode(
    model: Transducer,
    data: DataConfig,
    beam: int,
    nbest: int,
    params: Any,
    language_models: FusedModels | None,
    batch: dict[str, Any],
) -> NBest:
    """Decodes a batch in one compiled program: features, encoder, search.

    Args:
        model: the transducer.
        data: the feature configuration.
        beam: beam width; 1 is greedy search.
        nbest: sequences for each recording, no more than ``beam``.
        params: its variables.
        language_models: fused into the beam search; over the same labels.
        batch: the recordings, as `batch_inputs` accepts them.

    Returns:
        The label sequences, the best first.
    """
    apply: Callable[..., Any] = partial(model.apply, params)
    outputs: Any = apply(*batch_inputs(data, batch), method="encode")
    encoded, paddings = outputs
    networks: dict[str, Any] = {
        "predictor_step": partial(apply, method="predict_step"),
        "joiner": partial(apply, method="join"),
        "initial_state": model.initial_state(len(encoded)),
    }
    if beam == 1:
        hypotheses = greedy_decode(encoded, paddings, **networks)
        return NBest(*(leaf[:, None] for leaf in hypotheses))
    return search_within(
        LabelLimits(),
        encoded,
        paddings,
        **networks,
        beam=beam,
        nbest=nbest,
        fusion=None if language_models is None else language_models.fusion(),
        limit_untrained=True,
    )


def save(path: str | os.PathLike, recognizer: Recognizer) -> None:
    """Packs a recognizer into one file, atomically; the folder must exist."""
    config = cattrs.unstructure(recognizer.config)
    config["quantize"] = policy_description.name_policy(recognizer.model)
    header = {
        "format": FORMAT,
        "config": json.dumps(config),
        "vocabulary": json.dumps(recognizer.vocabulary.characters, ensure_ascii=False),
        **policy_description.make_header(recognizer.model, recognizer.params),
    }
    if (name := recognizer.config.model.trunk) is not None:
        header |= {"format": TRUNK_FORMAT, "trunk": trunk.find(name).digest}
    packing.write(path, recognizer.params, header)


def load(path: str | os.PathLike, policy: Policy | None = None) -> Recognizer:
    """Unpacks a recognizer; `policy` supplies a user's quantizers, see `read_policy`.

    Raises:
        ValueError: if the file is not a packed recognizer of this version, or lacks its `trunk`.
    """

    def build(header: dict[str, str], params: dict[str, Any]) -> tuple[Recognizer, dict[str, str]]:
        config, vocabulary = read_header(header)
        found = policy_description.read_policy(
            header, config.quantize, params, LSTM_POLICIES, policy
        )
        edited = found if isinstance(found, Policy) else None
        return Recognizer(config, vocabulary, params, edited), header

    recognizer, header = packing.read(path, FORMATS, "recognizer", REMEDY, build)
    config = private_paths.restore_transducer(recognizer.config, path)
    recognizer = recognizer._replace(config=stored_paths.find_trunk(config, path))
    name = recognizer.config.model.trunk
    trunk.check(path, name, header.get("trunk"))
    with packing.refuse_damage(path, "recognizer"):
        size = None if name is None else trunk.find(name).size
        expected = shape_checks.of_transducer(
            recognizer.config.model, len(recognizer.vocabulary), size
        )
        shape_checks.check(packing.leaves_by_name(recognizer.params), expected)
    return recognizer


def pretrained(name: str = "prompts") -> Recognizer:
    """Loads a bundled recognizer.

    Args:
        name: ``prompts``, trained on synthetic speech and then on the bundled telephone prompts,
            or ``english-transducer``, trained on hundreds of speakers.

    Raises:
        ValueError: if there is no recognizer of that name.
    """
    return load(shipped_file(name))


def _read(
    recognizer: Recognizer,
    waveforms: list[np.ndarray],
    beam: int,
    nbest: int,
    language_models: FusedModels | None,
    cached: bool,
    moments: np.ndarray | None,
) -> NBest:
    """The n best label sequences of a batch of recordings, as NumPy arrays."""
    batch = _stack(recognizer.config, waveforms, cached)
    if moments is not None and "waveform" in batch:  # repeated for the rows that only fill it
        batch["moments"] = np.resize(moments, (len(batch["waveform"]), *moments.shape[1:]))
    static = recognizer.model, recognizer.config.data, beam, nbest
    return jax.device_get(decode(*static, recognizer.params, language_models, batch))


def _stack(config: SpeechConfig, waveforms: list[np.ndarray], cached: bool) -> dict[str, Any]:
    """A padded batch of recordings: their samples, or their frames from the frozen encoder."""
    samples, paddings = waveform_batches.stack(waveforms, config.data.sample_rate)
    if config.model.trunk is None:
        return {"waveform": samples, "waveform_paddings": paddings}
    encoder = trunk.find(config.model.trunk)
    rows = [
        encoder.recall(waveform) if cached else encoder.encode(waveform) for waveform in waveforms
    ]
    shape = len(samples), trunk.num_frames(samples.shape[1] / encoder.sample_rate)
    frames, paddings = waveform_batches.pad_rows(rows, shape, np.float16)
    return {"frames": frames, "frame_paddings": paddings}


def _transcripts(
    recognizer: Recognizer, sequences: NBest, row: int, offset: float
) -> list[Transcript]:
    """The transcripts of one piece of a recording, which starts after ``offset`` seconds."""
    seconds_per_frame = HOP_SECONDS * STACK * recognizer.config.model.reduction
    transcripts = []
    for labels, paddings, frames, score in zip(*(leaf[row] for leaf in sequences), strict=True):
        length = int(np.sum(1 - paddings))
        if transcripts and not np.isfinite(score):
            break  # there are no more sequences
        times = offset + seconds_per_frame * frames[:length]
        spelled = recognizer.vocabulary.spell(labels[:length], times)
        transcripts.append(Transcript(*spelled, float(score)))
    return transcripts
