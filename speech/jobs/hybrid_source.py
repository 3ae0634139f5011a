"""What a hybrid's training inherits from the recognizer that it starts from."""

import dataclasses
import shutil
from pathlib import Path
from typing import Any

import cattrs
import jax
import jax.numpy as jnp

from ...core.files import whole_file
from ...core.quantization.in_layers import stored_scales
from ...core.quantization.in_layers.layer_variables import CLIPS
from ...core.quantization.in_layers.sites import WEIGHTS
from ...core.quantization.policy import dequantize_tree, fake_quantize, is_quantized
from ...core.quantization.tensor import Quantized, Tensor, dequantize
from ...core.runs import run_folder
from ..config import stored_paths
from ..config.hybrid import HybridRun
from ..config.hybrid_folder import ALIGNMENT, GRAPH, LEXICON, PACKED, WORDS
from ..config.run import DataConfig
from ..config.stored_config import upgrade_config
from ..decoding.hybrid import Hybrid, read_run
from ..features.definition import read_features
from ..graphs import lexicon
from ..graphs.lexicon import Lexicon
from ..runtime import packed_hybrid
from ..runtime.packed_hybrid import PackedHybrid
from ..training import training_data
from ..training.hybrid import hybrid_targets
from ..training.hybrid.hybrid_targets import Targets


def is_export(folder: Path | None) -> bool:
    """Whether a recognizer is an export, whose graph is not built from its training transcripts.

    Adaptation keeps its words and its priors, which few recordings would estimate poorly.
    """
    return folder is not None and (folder / GRAPH).exists() and not (folder / WORDS).exists()


def copy_words(source: Path, folder: Path, spoken: Lexicon) -> None:
    """Copies an export's graph into a run, and its lexicon with the corpus's words added."""
    known = lexicon.read(source / LEXICON, language=None)
    lexicon.write(folder / LEXICON, Lexicon({**known.pronunciations, **spoken.pronunciations}))
    with whole_file.draft(folder / GRAPH) as draft:
        shutil.copyfile(source / GRAPH, draft)


def read(config: HybridRun) -> Hybrid:
    """Loads the recognizer that `config.start_from` names, with its weights dequantized.

    If it was quantized by the run's own policy, the clipping ranges of its quantizers are kept.
    Raises `ValueError` if it is a quantized run and no export, or its encoder or data options do
    not suit the run.
    """
    assert config.start_from is not None
    source = read_run(config.start_from)
    if source.quantize is not None and not is_export(config.start_from):
        raise ValueError(f"`--model {config.start_from}` is quantized; start from the float model.")
    changes_encoder = config.model.encoder not in ("lstm", source.config.encoder)
    if changes_encoder and (config.mmi or config.quantize):
        raise ValueError(
            f"`--model {config.start_from}` has another encoder than {config.model.encoder}; train "
            "that first without `--mmi` and `--quantize`, then go on from it."
        )
    data = training_data.as_begun(config.data, config.folder, read_data(config.start_from))
    for name in ("sample_rate", "normalization", "language"):
        there, here = getattr(source.data, name), getattr(data, name)
        if there != here:
            raise ValueError(
                f"`data.{name}` must be {there}, that of `--model {config.start_from}`, got {here}."
            )
    if read_features(source.data) != read_features(data):
        raise ValueError(
            f"`--model {config.start_from}` reads other features than this command computes; "
            "train it further in a script, with `speech.load_trainable`."
        )
    variables = {"params": jax.jit(dequantize_tree)(source.params["params"])}
    if source.quantize == config.quantize and (policy := source.model.policy) is not None:
        # Clips calibrated on the largest codes reproduce the same scales.
        weights = jax.jit(fake_quantize(policy).init)(_largest(source.params["params"]))
        if config.keeps_scales:  # for the weights whose quantizers have no clips
            weights = stored_scales.collect(policy, source.params["params"]) | weights
        variables[CLIPS] = source.params.get(CLIPS, {}) | {WEIGHTS: weights}
    return source._replace(params=variables, quantize=None)


@jax.jit
def _largest(params: dict[str, Any]) -> dict[str, Any]:
    """Parameters in which each quantized weight has the value of its largest code."""

    def fill(weight: Tensor) -> jax.Array:
        if not isinstance(weight, Quantized):
            return weight
        return dequantize(weight.replace(jnp.full(weight.shape, weight.max_abs_code)))

    return jax.tree.map(fill, params, is_leaf=is_quantized)


def read_export(config: HybridRun) -> PackedHybrid | None:
    """The export that a run adapts, if any, in NumPy: it aligns sooner than JAX compiles."""
    if config.start_from is None or not is_export(config.start_from):
        return None
    return packed_hybrid.read(config.start_from / PACKED)


def read_data(folder: Path) -> DataConfig:
    """The data that a run was trained on."""
    data = cattrs.structure(upgrade_config(run_folder.read_config(folder))["data"], DataConfig)
    return stored_paths.find_corpus(data, folder)


def kept_targets(config: HybridRun) -> Targets | None:
    """The last targets of the source run; None if it used other recordings."""
    assert config.start_from is not None
    seed = run_folder.read_config(config.start_from)["seed"]
    before, now = read_data(config.start_from), config.data
    if now.on_error == "raise":  # else buckets decide which recordings are left out
        before = dataclasses.replace(before, buckets=now.buckets, speed=now.speed)
    if before != now or (now.spliced and seed != config.seed):  # the seed draws the splices
        return None
    stages = [path for path in (config.start_from / "stages").glob("*") if path.name.isdigit()]
    last = max(stages, key=lambda path: int(path.name), default=config.start_from) / ALIGNMENT
    return hybrid_targets.load(last) if last.exists() else None
