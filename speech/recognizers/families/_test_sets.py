"""Chooses where a loaded transducer decodes many recordings, and opens it there on first use.

Test sets go to a `batched_engine` if there is an accelerator, or if the networks run in JAX anyway.
Until then nothing imports JAX, so that a single recording is transcribed at once.
"""

from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from ....core.guards import installation, user_warnings
from ...config import packed_language_model
from ...decoding.options import SearchOptions
from ...pipeline.engine import Engine
from ...runtime.transcriber.numpy_front_end import FrontEnd
from ...runtime.transcriber.transcriber import Search

if TYPE_CHECKING:
    from ...decoding.fusion import FusedModels
    from ...graphs.spelling import Spelling
    from ..transducer.module_transducer import LoadedModule


def has_accelerator() -> bool:
    """Whether JAX runs on a GPU or TPU; it is imported only if it has a plugin for one."""
    if not installation.has_accelerator_plugin():
        return False
    import jax

    return jax.default_backend() != "cpu"


def stay_on_host(reason: str) -> None:
    """Logs why test sets are searched on the CPU, if there is an accelerator."""
    if has_accelerator():
        user_warnings.log(f"the search runs on the CPU instead of the accelerator, since {reason}.")


def prepare(
    model: "LoadedModule | Path",
    options: SearchOptions,
    ngrams: Mapping[str, "Spelling"],
    *,
    cache_frames: bool,
) -> Callable[[], Engine | None]:
    """Returns the `Engine.open_batched` of a transducer without hotwords.

    Args:
        model: the transducer in JAX, or its file if it has been opened in NumPy.
        options: of the search.
        ngrams: the language models that are n-grams, as "external" or "source".
        cache_frames: whether a frozen encoder keeps its frames on disk.
    """
    # These files are read again later, perhaps in another working directory.
    model = model.absolute() if isinstance(model, Path) else model
    networks = {
        name: packed_language_model.find(path).absolute()
        for name, (path, _) in options.weighted_paths.items()
        if name not in ngrams
    }
    files = [x for x in (model, *networks.values()) if isinstance(x, Path)]
    versions = _find_versions(files)

    def open_batched() -> Engine | None:
        if isinstance(model, Path) and not has_accelerator():
            return None
        from ....core.jax_tools import jaxprs
        from ..transducer import batched_engine, module_transducer, recognizer

        if _find_versions(files) != versions:
            return stay_on_host("a model's file has changed or gone; load the model again")
        if ngrams and not jaxprs.has_cpu_backend():
            return stay_on_host("n-grams need `cpu` in JAX_PLATFORMS")
        if ngrams and has_accelerator():
            user_warnings.log(
                "n-grams are looked up on the CPU, in each step of the accelerator's search."
            )
        loaded = model
        if isinstance(loaded, Path):
            loaded = module_transducer.of_recognizer(recognizer.load(loaded), cached=cache_frames)
        if has_accelerator() and not isinstance(loaded.transcriber.front_end, FrontEnd):
            user_warnings.log(
                "this transducer's frozen encoder runs on the CPU, and only the layers above it "
                "and the search on the accelerator."
            )
        language_models = _fuse(options, ngrams, networks)
        return batched_engine.make_engine(loaded, Search(beam=options.beam), language_models)

    return open_batched


def _find_versions(files: Sequence[Path]) -> list[tuple[int, ...] | None]:
    """Returns for each file what changes if it is written or replaced; None if it is gone."""
    statuses = [file.stat() if file.exists() else None for file in files]
    return [x and (x.st_ino, x.st_mtime_ns, x.st_size) for x in statuses]


def _fuse(
    options: SearchOptions, ngrams: Mapping[str, "Spelling"], networks: Mapping[str, Path]
) -> "FusedModels":
    """Returns the language models of some options, with their weights, for the search in JAX."""
    from ...decoding import language_model
    from ...decoding.fusion import FusedModels
    from ...decoding.word_model import WordModel
    from ..transducer.module_transducer import RowwiseModel

    models, params, weights = [], [], []
    for name, (_, weight) in options.weighted_paths.items():
        if not weight:
            continue
        if name in ngrams:
            models.append(WordModel(ngrams[name]))
            params.append(None)
        else:
            trained = language_model.load(networks[name])
            models.append(RowwiseModel(trained.model))
            params.append(trained.params)
        # A density ratio subtracts the score of the source model.
        weights.append(float(-weight if name == "source" else weight))
    return FusedModels(tuple(models), tuple(params), tuple(weights), float(options.length_reward))
