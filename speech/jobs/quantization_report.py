"""The quantization report of a recognizer: text tables and plots.

audit.txt              every product and its bits, the bytes of every tensor, losses, error rates
sensitivities.json     the rise of the loss from quantizing each weight tensor
weights.png clips.png sensitivities.png
"""

import dataclasses
import functools
import itertools
import json
import sys
from pathlib import Path
from typing import Any

import cattrs
from rich.console import Console
from rich.progress import Progress

from ...core.files import whole_file
from ...core.guards.texts import show
from ...core.quantization import audit
from ...core.quantization.files import model_size
from ...core.quantization.files.policy_description import name_policy
from ...core.quantization.in_layers.sites import WEIGHTS, deploy_variables
from ...core.runs import metrics, run_folder
from ..config import stored_paths
from ..config.run import PolicyName, SpeechConfig
from ..config.stored_config import upgrade_config
from ..features.front_end import transducer_inputs
from ..networks.calibration import calibrate
from ..recognizers.transducer.recognizer import Recognizer
from ..training import loader, training_data, warm_start
from . import evaluation, transducer
from .quantization_study import Study, study
from .reports import quantization_figures


def write_report(
    name: str, quantize: PolicyName | None, folder: str | Path, *, num_batches: int = 4
) -> Study:
    """Studies a recognizer, prints the tables and writes the files listed above.

    Args:
        name: see `load`.
        quantize: see `load`.
        folder: where the files go.
        num_batches: batches of validation recordings for the losses.

    Raises:
        ValueError: if there is no such recognizer, or no policy.
    """
    config, variables = load(name, quantize)
    data = training_data.load_corpus(config)
    model = transducer.build_model(config, data)
    assert model.policy is not None  # as `load` promises
    batches = loader.evaluation_batches(
        data.dev,
        data.vocabulary,
        sample_rate=config.data.sample_rate,
        buckets=config.data.buckets,
        encode=training_data.trunk_encoder(config),
    )
    with Progress(console=Console(stderr=True)) as progress:
        task = progress.add_task("losses, one tensor quantized at a time", total=None)
        result = study(
            model,
            variables,
            [batch for _, batch in itertools.islice(batches, num_batches)],
            data=config.data,
            on_step=lambda done, total: progress.update(task, completed=done, total=total),
        )
    deployed = Recognizer(config, data.vocabulary, deploy_variables(model.policy, variables))
    errors = evaluation.evaluate(deployed, data.test, timed=False).errors
    text = (
        f"{audit.table(result.audit)}\n\n{model_size.table(result.sizes)}\n\n"
        f"Validation loss per label: {result.loss:.4f} in float, {result.quantized_loss:.4f} "
        f"quantized.\nTest recordings, quantized: word error rate {100 * errors.rate:.1f}% "
        f"({100 * errors.low:.1f} to {100 * errors.high:.1f}), character error rate "
        f"{100 * errors.character_error_rate:.1f}%."
    )
    show(text)
    folder = Path(folder)
    folder.mkdir(parents=True, exist_ok=True)
    whole_file.write_text(folder / "audit.txt", f"{text}\n")
    records = [tensor._asdict() for tensor in result.sensitivities]
    whole_file.write_text(folder / "sensitivities.json", json.dumps(records, indent=2) + "\n")
    log = metrics.read_log(name) if Path(name).is_dir() else []
    clips = quantization_figures.draw_clips(log)
    figures = {
        "weights": quantization_figures.draw_weights(
            variables["params"], model.policy, variables["clips"][WEIGHTS]
        ),
        "sensitivities": quantization_figures.draw_sensitivities(result.sensitivities, result.loss),
    } | ({} if clips is None else {"clips": clips})
    for name, figure in figures.items():
        with whole_file.draft(folder / f"{name}.png") as part:
            figure.savefig(part, format="png")
    show(f"Tables and plots: {folder}", file=sys.stderr)
    return result


def calibrated(name: str, quantize: PolicyName) -> Recognizer:
    """The float recognizer `name`, quantized by a policy calibrated on its training data."""
    config, variables = load(name, quantize)
    data = training_data.load_corpus(config)
    policy = transducer.build_model(config, data).policy
    return Recognizer(config, data.vocabulary, deploy_variables(policy, variables))


def load(name: str, quantize: PolicyName | None) -> tuple[SpeechConfig, dict[str, Any]]:
    """A recognizer in float, ready to be quantized.

    Args:
        name: a run folder, a packed recognizer in float, or the name of a bundled one.
        quantize: a policy, for which the clips are calibrated on training recordings; None for a
            run that was trained under one.

    Returns:
        The configuration with its policy, and "params" and "clips".

    Raises:
        ValueError: if there is no such recognizer, or no policy, or two.
    """
    if quantize is None:
        if not Path(name).is_dir():
            transducer.find_recognizer(name)  # refuses what is not there
            raise ValueError(f"{name}: not a run that was quantized in training; add --quantize.")
        config = cattrs.structure(upgrade_config(run_folder.read_config(name)), SpeechConfig)
        if config.quantize is None:
            raise ValueError(f"{name}: this run was trained in float; add --quantize POLICY.")
        return stored_paths.find_all(config, name), transducer.best_parameters(name)
    source = transducer.find_recognizer(name)
    if source.model.policy is not None:
        raise ValueError(
            f"{name}: is already quantized by the policy {name_policy(source.model)}; "
            "leave out --quantize, or name the float model."
        )
    warm_start.check_characters(name, source.vocabulary)
    config = dataclasses.replace(stored_paths.find_all(source.config, name), quantize=quantize)
    data = training_data.load_corpus(config)
    params = source.params["params"]
    clips = calibrate(
        transducer.build_model(config, data),
        params,
        training_data.training_batches(config, data),
        functools.partial(transducer_inputs, config.data),
    )
    return config, {"params": params, "clips": clips}
