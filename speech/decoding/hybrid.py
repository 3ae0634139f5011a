"""A trained hybrid recognizer: an acoustic model with its tied states.

The acoustic model predicts tied-state posteriors for each frame; divided by the priors they are
scaled likelihoods, used for forced alignment (`align`) and decoding (`log_likelihoods` and
`graph_decoding`).  A packed hybrid is one safetensors file, see `packing`.
"""

import json
import os
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import cattrs
import jax
import jax.numpy as jnp
import numpy as np

from ...core.quantization.files import packing, policy_description
from ...core.quantization.policy import Policy
from ..audio import waveform_batches
from ..config import private_paths
from ..config.hybrid import AcousticModelConfig
from ..config.hybrid_folder import PACKED
from ..config.run import DataConfig, PolicyName
from ..features.front_end import recognizer_inputs
from ..graphs.hmm import alignment, state_graph
from ..graphs.hmm.alignment import Alignment, Segment
from ..graphs.hmm.state_graph import Pronunciations, StateGraph
from ..graphs.hmm.tying import Tying
from ..networks import acoustic
from ..networks.acoustic import Network
from ..runtime.packed_hybrid import (
    FORMAT,
    FRAME_SECONDS,
    REMEDY,
    WHISPER_FORMAT,
    check_variables,
    read_header,
)


class Hybrid(NamedTuple):
    """An acoustic model with its state tying and priors."""

    config: AcousticModelConfig
    data: DataConfig
    tying: Tying
    log_priors: np.ndarray  # [pdfs] float32
    params: Any  # variables of the acoustic model: float32, or codes and clips if quantized
    quantize: PolicyName | Policy | None = None

    @property
    def model(self) -> Network:
        """The network that ``params`` belong to."""
        return acoustic.network(self.config, self.tying.num_pdfs, self.quantize)

    def log_likelihoods(self, waveforms: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Log likelihoods of the tied states, ``[frames, pdfs]`` for each recording."""
        return log_likelihoods(self, waveforms)


def log_likelihoods(
    hybrid: Hybrid, waveforms: Sequence[np.ndarray], *, prior_scale: float = 1.0
) -> list[np.ndarray]:
    """Log likelihoods of tied states, up to a constant for each frame.

    Args:
        hybrid: the recognizer.
        waveforms: recordings ``[samples]`` in [-1, 1] at its sample rate.
        prior_scale: weight of the log priors.

    Returns:
        ``[frames, pdfs]`` float32 of each recording.
    """
    likelihoods: list[np.ndarray] = [np.zeros((0, hybrid.tying.num_pdfs), np.float32)] * len(
        waveforms
    )
    for members in waveform_batches.group(waveforms, hybrid.data.sample_rate):
        log_posteriors, lengths = _run(hybrid, [waveforms[index] for index in members])
        for index, frames, length in zip(members, log_posteriors, lengths, strict=False):
            likelihoods[index] = frames[:length] - prior_scale * hybrid.log_priors
    return likelihoods


def read_features(data: DataConfig, waveforms: Sequence[np.ndarray]) -> list[np.ndarray]:
    """Features for flat-start alignment, ``[frames, 240]`` per recording."""
    features: list[np.ndarray] = [np.zeros((0, 0), np.float32)] * len(waveforms)
    for members in waveform_batches.group(waveforms, data.sample_rate):
        batch = waveform_batches.stack([waveforms[index] for index in members], data.sample_rate)
        inputs, paddings = jax.device_get(_features(data, *batch))
        for index, frames, padded in zip(members, inputs, paddings, strict=False):
            features[index] = frames[padded == 0]
    return features


def align(
    hybrid: Hybrid,
    waveforms: Sequence[np.ndarray],
    texts: Sequence[str],
    pronunciations: Pronunciations,
) -> list[tuple[list[Segment], list[Segment]] | None]:
    """Force-aligns the phones and words of known texts.

    Args:
        hybrid: the recognizer.
        waveforms: recordings ``[samples]`` in [-1, 1] at its sample rate.
        texts: the transcript of each.
        pronunciations: of its words.

    Returns:
        For each recording its phones and its words, see `alignment.segments`; None where it is too
        short for its text.

    Raises:
        ValueError: if words have no pronunciation.
    """
    graphs = [state_graph.build(text.split(), pronunciations, hybrid.tying) for text in texts]
    paths = align_graphs(hybrid, waveforms, graphs)
    return [
        None
        if path is None
        else alignment.segments(path, graph, text.split(), frame_seconds=FRAME_SECONDS)
        for path, graph, text in zip(paths, graphs, texts, strict=True)
    ]


def align_graphs(
    hybrid: Hybrid,
    waveforms: Sequence[np.ndarray],
    graphs: Sequence[StateGraph],
    *,
    advance: Callable[[int], None] = lambda number: None,
) -> list[Alignment | None]:
    """The best path of each recording through its graph; None where there is none.

    Args:
        hybrid: the recognizer.
        waveforms: recordings.
        graphs: of each, see `state_graph`.
        advance: progress callback, given the number of newly aligned recordings.
    """
    alignments: list[Alignment | None] = [None] * len(waveforms)
    for members in waveform_batches.group(waveforms, hybrid.data.sample_rate):
        log_posteriors, lengths = _run(hybrid, [waveforms[index] for index in members])
        frames = log_posteriors.shape[1]
        paddings = (np.arange(frames)[None] >= lengths[:, None]).astype(np.float32)
        scores = log_posteriors - hybrid.log_priors
        chosen = [graphs[index] for index in members]
        chosen += chosen[:1] * (len(scores) - len(chosen))  # rows that only fill the batch
        paths = alignment.align(scores, paddings, chosen)
        for index, path in zip(members, paths, strict=False):
            alignments[index] = path
        advance(len(members))
    return alignments


def save(path: str | os.PathLike, hybrid: Hybrid) -> None:
    """Packs a hybrid into one file, atomically."""
    header = {
        "format": FORMAT if hybrid.config.encoder == "lstm" else WHISPER_FORMAT,
        "config": json.dumps(cattrs.unstructure(hybrid.config)),
        "data": json.dumps(cattrs.unstructure(hybrid.data)),
        "quantize": json.dumps(policy_description.name_policy(hybrid.model)),
        "tying": json.dumps(hybrid.tying.to_json()),
        "log_priors": json.dumps([round(float(prior), 6) for prior in hybrid.log_priors]),
        **policy_description.make_header(hybrid.model, hybrid.params),
    }
    packing.write(path, hybrid.params, header)


def load(path: str | os.PathLike, policy: Policy | None = None) -> Hybrid:
    """Loads a packed hybrid; raises `ValueError` if the file is not one of this version.

    `policy` supplies a user's quantizers, see `policy_description.read_policy`.
    """

    def build(header: dict[str, str], params: dict[str, Any]) -> Hybrid:
        fields = read_header(header)
        fields["data"] = private_paths.restore_data(fields["data"], path)
        check_variables(packing.leaves_by_name(params), fields)
        named = acoustic.network(fields["config"], fields["tying"].num_pdfs).named_policies
        name = fields.pop("quantize")
        quantize = policy_description.read_policy(header, name, params, named, policy)
        return Hybrid(params=params, quantize=quantize, **fields)

    return packing.read(path, [FORMAT, WHISPER_FORMAT], "hybrid recognizer", REMEDY, build)


def read_run(folder: str | Path, policy: Policy | None = None) -> Hybrid:
    """Loads the packed hybrid of a finished run; raises `ValueError` if there is none."""
    path = Path(folder) / PACKED
    if not path.exists():
        raise ValueError(
            f"{folder}: no {PACKED} there; `gossamer train hybrid --run {folder}` writes it at its "
            "end."
        )
    return load(path, policy)


def _run(hybrid: Hybrid, waveforms: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray]:
    """Log posteriors ``[rows, frames, pdfs]`` and numbers of frames; rows fill a power of two."""
    batch = waveform_batches.stack(waveforms, hybrid.data.sample_rate)
    return jax.device_get(_posteriors(hybrid.model, hybrid.data, hybrid.params, *batch))


_features = jax.jit(recognizer_inputs, static_argnums=0)


@partial(jax.jit, static_argnums=(0, 1))
def _posteriors(
    model: Network, data: DataConfig, params: Any, waveform: jax.Array, paddings: jax.Array
) -> tuple[jax.Array, jax.Array]:
    """Log posteriors ``[batch, frames, pdfs]`` of padded waveforms, and the frames of each."""
    apply: Callable[..., Any] = model.apply
    front_end = acoustic.front_end(model.config)
    inputs, paddings = recognizer_inputs(data, waveform, paddings, front_end)
    logits = apply(params, inputs, paddings)
    return jax.nn.log_softmax(logits), jnp.sum(paddings == 0, axis=1).astype(jnp.int32)
