"""Training and evaluation of an image classifier in a run folder.

Besides the usual files (see `core.runs.run_folder`), the run folder holds

    classifier.safetensors   the averaged model at the end, packed
    result.json              loss and accuracy on the test images
    curves.png               loss, accuracy and learning rates by step

The scored model is the final mean over the learners, of their moving averages if they keep any,
with batch norm statistics re-estimated on training images, or else averaged.  Validation logs test
metrics, but nothing is selected by them.
"""

import math
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from ..core.quantization.sites import CLIPS, deploy_variables
from ..core.runs import data_digest, folder_lock, metrics
from ..core.training import engines, loop, runner
from ..core.training.runner import Model, Task
from ..core.training.turns import in_turns
from . import calibration, classifier, figures, loader, recipe
from .classifier import Classifier, Score
from .config import VisionConfig
from .data import ImageData, open_data
from .policies import named_policy

PACKED = "classifier.safetensors"
RESULT = "result.json"
DIGESTED = 100  # images of a split whose pixels enter its digest


@folder_lock.holding("folder")
def train(
    config: VisionConfig,
    folder: str | Path,
    *,
    show_progress: bool = True,
    data: ImageData | None = None,
) -> Score:
    """Trains and scores; continues where an interrupted run stopped.

    Args:
        config: the run.
        folder: its run folder, new or of the same configuration.
        show_progress: whether to show progress on standard error.
        data: the images that `config` names, if they are open already.

    Raises:
        ValueError: if the folder belongs to another run or the data are bad.
        FloatingPointError: if training diverged.
    """
    config.check()
    config = runner.as_begun(config, folder)
    runner.check_run(config, folder)
    data = data or open_data(config.data.name, on_error=config.data.on_error)
    batches = training_batches(config, data)
    network = classifier.create_network(config.network, len(data.class_names))
    params, statistics = _draw(config, data, calibrates=runner.is_new(folder))
    folder = runner.open_run(config, folder, digest(data))

    def validate(model: Model) -> dict[str, float]:
        score = classifier.evaluate(_pack(config, data, model), data)
        return {"loss": score.loss, "accuracy": score.accuracy}

    loss = recipe.loss_function(config, network)
    if jax.default_backend() == "cpu" and config.learners.engine in ("vmap", "auto"):
        loss = in_turns(loss)
    task = Task(
        loss=loss,
        params=params,
        statistics=statistics,
        statistics_decay=recipe.STATISTICS_DECAY,
        optimizer=recipe.optimizer(config),
        schedule=recipe.schedule(config.optimizer),
        batches=batches,
        num_steps=config.optimizer.steps,
        num_parts=config.optimizer.microbatches,
        validate=validate,
        validate_every=config.validate_every,
        curvature=config.network.quantize is None,
    )
    trained = runner.train(task, config, folder, show_progress=show_progress)
    model = _pack(config, data, trained.model)

    def write() -> None:
        classifier.save(folder / PACKED, model)
        figures.draw_run(metrics.read_log(folder), folder / "curves.png")

    runner.write_once(write)
    return score_run(folder, data, trained.seconds)


def digest(data: ImageData) -> data_digest.Digests:
    """Digests of a run's data: classes, labels, and some of the pixels."""
    parts: dict[str, Any] = {"classes": data.class_names}
    for name, images in (("training images", data.train), ("images for tests", data.test)):
        sampled = range(0, len(images), max(1, len(images) // DIGESTED))
        parts |= {f"labels of {name}": images.labels, name: map(images.read, sampled)}
    return data_digest.digest(parts)


def training_batches(config: VisionConfig, data: ImageData) -> Any:
    """The endless batches of a run, with a resumable position, or by learner and step."""
    read = loader.learner_batches if config.learners.asynchronous else loader.batches
    return read(
        data,
        batch_size=config.data.batch_size,
        size=config.data.size,
        num_learners=config.learners.number,
        changes=config.data.changes,
        seed=config.seed,
    )


def initial_state(
    config: VisionConfig, data: ImageData, *, calibrates: bool = False
) -> loop.TrainState:
    """The state of a run before its first step, and the template of its checkpoints.

    With `calibrates` the clips of a quantized network are chosen from images.
    """
    params, statistics = _draw(config, data, calibrates=calibrates)
    return engines.initial_state(params, recipe.optimizer(config), config, statistics)


def _draw(config: VisionConfig, data: ImageData, *, calibrates: bool) -> tuple[dict[str, Any], Any]:
    """The variables and statistics of one learner before the first step."""
    network = classifier.create_network(config.network, len(data.class_names))
    size = config.data.size
    images = jax.ShapeDtypeStruct((1, size, size, data.num_channels), jnp.float32)
    variables, statistics = calibration.draw_variables(network, jax.random.key(config.seed), images)
    policy = named_policy(config.network.quantize)
    if policy is not None and calibrates:
        batches = _sample(config, data)
        variables[CLIPS] = calibration.calibrate(network, policy, variables["params"], batches)
    return variables, statistics


def _sample(config: VisionConfig, data: ImageData) -> Any:
    """Batches of all learners, whatever the training engine."""
    learners = replace(config.learners, engine="vmap")
    return training_batches(replace(config, learners=learners), data)


def averaged(config: VisionConfig, data: ImageData, state: loop.TrainState) -> Classifier:
    """The classifier of a state: means over the learners, and statistics as configured."""
    return _pack(config, data, runner.mean_model(state))


def _pack(config: VisionConfig, data: ImageData, model: Model) -> Classifier:
    """The classifier of a mean model; its statistics are empty without batch norm."""
    variables, statistics = model
    if statistics and config.statistics_images:
        statistics = calibration.estimate(
            config,
            len(data.class_names),
            variables,
            _sample(config, data),
            number=math.ceil(config.statistics_images / config.data.batch_size),
        )
    if statistics:
        variables = variables | {recipe.STATISTICS: statistics}
    deployed = deploy_variables(named_policy(config.network.quantize), variables)
    return Classifier(config, data.class_names, data.scale, deployed)


def score_run(folder: str | Path, data: ImageData | None = None, seconds: float | None = None):
    """Scores the packed classifier of a run, prints the result and writes `result.json`.

    Args:
        folder: the run folder.
        data: its images; opened by their name if None.
        seconds: how long training took, where known.

    Raises:
        ValueError: if the folder holds no packed classifier.
    """
    path = Path(folder) / PACKED
    if not path.exists():
        raise ValueError(
            f"{folder}: no {PACKED} there; `gossamer train vision --run {folder}` writes it when "
            "the run ends."
        )
    model = classifier.load(path)
    config = model.config
    if data is None:
        data = open_data(config.data.name, on_error=config.data.on_error)
        data_digest.tell(folder, digest(data))
    score = classifier.evaluate(model, data)
    low, high = _interval(score)
    result = {
        "network": config.network.name,
        "data": data.name,
        "images": score.number,
        "loss": score.loss if math.isfinite(score.loss) else None,
        "accuracy": score.accuracy,
        "accuracy_low": low,
        "accuracy_high": high,
        "top5": score.top5,
        "bytes": path.stat().st_size,
    }
    runner.write_result(Path(folder) / RESULT, result, seconds)
    runner.say(
        f"{data.name}: accuracy {100 * score.accuracy:.1f}% ({100 * low:.1f} to {100 * high:.1f}, "
        f"{score.number} images), loss {score.loss:.3f}; {path.stat().st_size / 1e6:.2f} MB"
    )
    return score


def _interval(score: Score) -> tuple[float, float]:
    """The 95% Wilson interval of the accuracy."""
    n, p, z = score.number, score.accuracy, 1.96
    center = (p + z * z / (2 * n)) / (1 + z * z / n)
    half = z * math.sqrt(p * (1 - p) / n + z * z / (4 * n * n)) / (1 + z * z / n)
    return center - half, center + half
