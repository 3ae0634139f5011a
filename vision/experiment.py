"""Training and evaluation of an image classifier in a run folder.

Besides the usual files (see `core.runs.run_folder`), the run folder holds

    classifier.safetensors   the averaged model at the end, packed
    result.json              loss and accuracy on the test images
    report.html              their confusions, and the worst of them
    curves.png               loss, accuracy and learning rates by step

The scored model is the final mean over the learners, of their moving averages if they keep any,
with batch norm statistics re-estimated on training images, or else averaged.  Validation logs test
metrics, but nothing is selected by them.
"""

import functools
import math
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import jax
import jax.numpy as jnp

from ..core.quantization.in_layers.layer_variables import CLIPS
from ..core.quantization.in_layers.sites import deploy_variables
from ..core.runs import data_digest, data_paths, folder_lock, metrics, run_folder
from ..core.training import engines, loop, runner
from ..core.training.readers import count_readers
from ..core.training.runner import Model, Task
from ..core.training.turns import in_turns
from . import (
    calibration,
    classifier,
    copies,
    figures,
    fine_tuning,
    framing,
    loader,
    pretrained,
    recipe,
    report,
    run_data,
)
from .classifier import PACKED as PACKED
from .classifier import Classifier, Score
from .config import VisionConfig
from .data import open_configured
from .image_data import ImageData
from .recipe import STATISTICS, Start
from .run_data import digest
from .stored_config import upgrade_config
from .stored_sets import for_scoring, names_folder, split_as_run

RESULT = "result.json"
REPORT = "report.html"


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
    runner.check_run(as_recorded(config, folder), folder, upgrade=upgrade_config)
    if config.network.pretrained is None:
        config, data = _open_images(config, folder, data, None)
        recorded = as_recorded(config, folder)
        batches = training_batches(config, data)
        start = _start_from_scratch(config, data, calibrates=runner.is_new(folder))
        folder = runner.open_run(recorded, folder, digest(data), upgrade=upgrade_config)
    else:
        checkpoint = pretrained.open_checkpoint(config.network.pretrained)
        variables = pretrained.read_variables(checkpoint, config.network.name)
        embed = functools.partial(pretrained.embed, checkpoint, variables)
        config, data = _open_images(config, folder, data, embed)
        recorded = as_recorded(config, folder)
        folder = runner.open_run(recorded, folder, digest(data), upgrade=upgrade_config)
        pretrained.note_revision(checkpoint, folder)
        if not data.scale.is_measured:
            data = replace(data, scale=checkpoint.scale)
        start = fine_tuning.start(config, data, variables, show_progress=show_progress)
        batches = start.batches()

    def validate(model: Model) -> dict[str, float]:
        score = classifier.evaluate(_pack(config, data, model, start.batches, start.frozen), data)
        return {"loss": score.loss, "accuracy": score.accuracy}

    # Validation at the end alone repeats the final score, and takes as long as a short fine-tuning.
    validates = config.network.pretrained is None or config.validate_every < config.optimizer.steps
    loss = start.loss
    if jax.default_backend() == "cpu" and config.learners.engine in ("vmap", "auto"):
        loss = in_turns(loss)
    task = Task(
        loss=loss,
        params=start.variables,
        statistics=start.statistics,
        statistics_decay=recipe.STATISTICS_DECAY,
        optimizer=recipe.optimizer(config),
        schedule=recipe.schedule(config.optimizer),
        batches=batches,
        num_steps=config.optimizer.steps,
        num_parts=config.optimizer.microbatches,
        validate=validate if validates else None,
        validate_every=config.validate_every,
        curvature=config.network.quantize is None,
    )
    trained = runner.train(task, recorded, folder, show_progress=show_progress)
    model = _pack(config, data, trained.model, start.batches, start.frozen)

    def write() -> None:
        classifier.save(folder / PACKED, model)
        figures.draw_run(metrics.read_log(folder), folder / "curves.png")

    runner.write_once(write)
    return score_run(folder, data, trained.seconds)


def _open_images(
    config: VisionConfig, folder: str | Path, data: ImageData | None, embed: copies.Embed | None
) -> tuple[VisionConfig, ImageData]:
    """Opens the images of a run, and returns them with the configuration that finds them again."""
    name = config.data.name
    config = as_recorded(config, folder)
    if not (Path(folder) / "config.json").exists():
        # Images that are open already were split without a network, and keep that split.
        is_split = data is not None and data.test.draw is not None
        config = replace(config, data=run_data.survey(config.data, None if is_split else embed))
    elif not data_paths.may_be_data(name):
        name = run_data.locate(config.data, folder).name
    if data is None:
        data = open_configured(replace(config.data, name=name))
    options = config.data
    data = split_as_run(data, options).with_rules(options.image_rules, options.pixel_bits)
    if names_folder(options):
        run_data.tell(run_data.describe_classes(data))
    if embed is not None:
        _check_classes(data)
    if options.whole_images is None:
        read, to_photograph = data.train.read, data.scale.to_photograph
        photographs = replace(data.train, read=lambda index: to_photograph(read(index)))
        crops = embed is not None and framing.prefers_crops(photographs, options.size, embed)
        options = replace(options, whole_images=not crops)
        if crops:
            run_data.tell(
                "The central square of each image is used, which cross-validates better than the "
                "whole image. `--data.whole-images` keeps the edges."
            )
    return replace(config, data=options), data


def as_recorded(config: VisionConfig, folder: str | Path) -> VisionConfig:
    """Returns the configuration with what the run in a folder, if any, recorded when it began."""
    config = runner.as_begun(config, folder)
    if not (Path(folder) / "config.json").exists():
        return config
    stored = upgrade_config(run_folder.read_config(folder))["data"]
    return replace(config, data=run_data.restore(config.data, stored, folder))


def _check_classes(data: ImageData) -> None:
    """Refuses data to which no last layer can be fitted."""
    present = {data.class_names[label] for label in set(data.train.labels.tolist())}
    if len(present) < max(2, len(data.class_names)):
        raise ValueError(
            "`data` must have training images of at least two classes, and of every class, got "
            f"those of {len(present)} of {len(data.class_names)}; add some."
        )


def training_batches(config: VisionConfig, data: ImageData) -> Any:
    """Returns the endless batches of a run, with a resumable position, or by learner and step."""
    _refuse_pretrained(config)
    ahead = functools.partial(loader.batches, num_threads=count_readers(config.learners.readers))
    read = loader.learner_batches if config.learners.asynchronous else ahead
    return read(
        data,
        batch_size=config.data.batch_size,
        size=config.data.size,
        num_learners=config.learners.number,
        changes=config.data.changes,
        seed=config.seed,
        whole_images=not config.data.crops,
    )


def initial_state(
    config: VisionConfig, data: ImageData, *, calibrates: bool = False
) -> loop.TrainState:
    """Returns the state of a run before its first step, and the template of its checkpoints.

    With `calibrates` the clips of a quantized network are chosen from images.
    """
    _refuse_pretrained(config)
    start = _start_from_scratch(config, data, calibrates=calibrates)
    optimizer = recipe.optimizer(config)
    return engines.initial_state(start.variables, optimizer, config, start.statistics)


def _refuse_pretrained(config: VisionConfig) -> None:
    if config.network.pretrained is not None:
        raise ValueError("`config` must train from scratch here; `train` runs a pretrained one.")


def _start_from_scratch(config: VisionConfig, data: ImageData, *, calibrates: bool) -> Start:
    """Draws the variables and statistics of one learner before the first step."""
    network = classifier.create_network(config.network, len(data.class_names))
    size = config.data.size
    images = jax.ShapeDtypeStruct((1, size, size, data.num_channels), jnp.float32)
    variables, statistics = calibration.draw_variables(network, jax.random.key(config.seed), images)
    if network.policy is not None and calibrates:
        batches = _sample(config, data)
        variables[CLIPS] = calibration.calibrate(network, variables["params"], batches)
    loss = recipe.loss_function(config, network)
    return Start(loss, variables, statistics, functools.partial(_sample, config, data))


def _sample(config: VisionConfig, data: ImageData) -> Any:
    """Returns batches of all learners, whatever the training engine."""
    learners = replace(config.learners, engine="vmap")
    return training_batches(replace(config, learners=learners), data)


def averaged(config: VisionConfig, data: ImageData, state: loop.TrainState) -> Classifier:
    """Returns the classifier of a state: means over the learners, and statistics as configured."""
    _refuse_pretrained(config)
    return _pack(config, data, runner.mean_model(state), functools.partial(_sample, config, data))


def _pack(
    config: VisionConfig,
    data: ImageData,
    model: Model,
    batches: Callable[[], Any],
    frozen: dict[str, Any] | None = None,
) -> Classifier:
    """Makes the classifier of a mean model; see `Start` for `batches` and `frozen`."""
    variables, statistics = model
    # `statistics` is empty without batch norm. The learners' own belong to their weights, and not
    # to the mean, so they are estimated anew.
    if statistics and config.statistics_images:
        statistics = calibration.estimate(
            config,
            len(data.class_names),
            variables,
            batches(),
            number=math.ceil(config.statistics_images / config.data.batch_size),
        )
    if statistics:
        variables = variables | {STATISTICS: statistics}
    if frozen is not None:  # the layers that a fine-tuning has left alone
        variables = frozen | {"params": frozen["params"] | variables["params"]}
    network = classifier.create_network(config.network, len(data.class_names))
    deployed = deploy_variables(network.policy, variables)
    return Classifier(config, data.class_names, data.scale, deployed)


def score_run(folder: str | Path, data: ImageData | None = None, seconds: float | None = None):
    """Scores the packed classifier of a run, prints the result, and writes it and the report.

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
        data = run_data.open_own(config.data, folder)
        digests = digest(data)
        data_digest.tell(folder, digests)
        if data_digest.changes(folder, digests):  # New images may be copies, too.
            config = replace(config, data=replace(config.data, groups=None))
    data = split_as_run(data, config.data)
    classifier.check_classes(model, data)
    logits = classifier.compute_test_logits(model, data.test)
    score = classifier.score(logits, data.test.labels)
    group_sizes = run_data.count_copies(config.data, data)
    low, high = _interval(score.accuracy, group_sizes)
    result = {
        "network": config.network.name,
        "data": data.name,
        "images": score.number,
        "groups": len(group_sizes),
        "loss": score.loss if math.isfinite(score.loss) else None,
        "accuracy": score.accuracy,
        "accuracy_low": low,
        "accuracy_high": high,
        "top5": score.top5,
        "bytes": path.stat().st_size,
    }
    if caveats := run_data.list_caveats(config.data, data) + _word_groups(group_sizes):
        result["warnings"] = caveats
    runner.write_result(Path(folder) / RESULT, result, seconds)
    runner.write_once(lambda: report.write(Path(folder) / REPORT, model, data, logits, result))
    _say_score(data.name, score, group_sizes, path, caveats)
    return score


def score_model(path: Path, folder: Path | None = None) -> Score:
    """Scores a classifier and prints the result, without writing anything.

    Args:
        path: a run folder, or a file that `classifier.load` opens.
        folder: of images, which may lack some classes; by default the run's own test images.
    """
    model, in_run = classifier.load_with_run(path)
    options = model.config.data
    if folder is None:
        data = run_data.open_own(options, in_run)
    else:  # The run's own folder may have no splits, and then holds its training images too.
        data = run_data.open_if_own(options, in_run, folder)
    if data is not None:
        name, score = data.name, classifier.evaluate(model, data)
        group_sizes = run_data.count_copies(options, data)
        caveats = run_data.list_caveats(options, data)
    else:
        assert folder is not None
        images = for_scoring(folder, model.class_names, len(model.scale.mean), options)
        logits = classifier.compute_test_logits(model, images)
        name, score = str(folder), classifier.score(logits, images.labels)
        group_sizes, caveats = run_data.inspect_other(options, in_run, images, model.class_names)
    caveats += _word_groups(group_sizes)
    _say_score(name, score, group_sizes, classifier.find_file(path), caveats)
    return score


def _word_groups(group_sizes: Sequence[int]) -> list[str]:
    """Words the caveat of copies among the scored images, if there are any."""
    if max(group_sizes) == 1:
        return []
    return [
        f"The {sum(group_sizes):,} held-out images are copies or near copies of "
        f"{len(group_sizes):,} pictures, and the interval counts only those."
    ]


def _say_score(
    name: str, score: Score, group_sizes: Sequence[int], path: Path, caveats: list[str]
) -> None:
    low, high = _interval(score.accuracy, group_sizes)
    runner.say(
        f"{name}: accuracy {100 * score.accuracy:.1f}% ({100 * low:.1f} to {100 * high:.1f}, "
        f"{score.number} images), loss {score.loss:.3f}; {path.stat().st_size / 1e6:.2f} MB"
    )
    for caveat in caveats:
        run_data.tell(f"gossamer: warning: {caveat}")


def _interval(accuracy: float, group_sizes: Sequence[int]) -> tuple[float, float]:
    """Returns the 95% Wilson interval of an accuracy, if the images of a group fare alike."""
    # Kish's effective sample size: the number of groups, and fewer if some outweigh the others.
    n = sum(group_sizes) ** 2 / sum(size**2 for size in group_sizes)
    p, z = accuracy, 1.96  # z: the 97.5% quantile of a normal law
    center = (p + z * z / (2 * n)) / (1 + z * z / n)
    half = z * math.sqrt(p * (1 - p) / n + z * z / (4 * n * n)) / (1 + z * z / n)
    return center - half, center + half
