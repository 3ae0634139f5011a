"""arXiv:2206.07882: a transducer and its language models in four bits, with density ratio.

The search adds the score of an external language model, and subtracts that of a model of the
training transcripts. `fusion_system` trains the three networks. Each run retrains them in float and
in four bits, and scores half of the test speakers with a wide beam. It also times all beam widths.
"""

import dataclasses
import itertools
import time
from collections.abc import Iterator
from typing import Any

import jax
import numpy as np

from ... import quantize, speech
from ...core.quantization import deploy_variables, sawb_plus
from ...core.quantization.files.model_size import compression_report
from .. import claims, figures
from ..claims import UNREAD, Claim, Control, Row
from ..trials import Trials, by_key
from . import fusion_data
from .fusion_data import Scored
from .fusion_system import (
    SMALL,
    TAILORED,
    TOLERANCE,
    TRUNK,
    Fusion,
    Recipe,
    Steps,
    Systems,
    has_converged,
    time_one_step,
)
from .speaker_intervals import over_splits, predict_power


@dataclasses.dataclass(frozen=True)
class Plan:
    """The sizes of an experiment."""

    minutes: float  # the most training speech
    steps: Steps
    runs: int  # of retraining; two together score every test speaker
    sample_size: int  # recordings on which the weights are tuned, and each run times the beams
    beams: tuple[int, ...] = (1, 2, 4, 8, 16)  # the claims are tested with the last
    recipe: Recipe = SMALL
    sentences: int = fusion_data.MOST_SENTENCES  # the most outside text


SHORT = Plan(minutes=10, steps=Steps(150, 200, 200, 100, (20,)), runs=4, sample_size=12)
FULL = Plan(
    minutes=110,
    # The RNN-T gets about 20 epochs in float, as that of arXiv:2108.12074 does.
    steps=Steps(300, 4800, 1200, 200, retraining=(240, 480, 960, 1920)),
    runs=4,
    sample_size=16,
    beams=(1, 4, 16),
)
_ASSUMED = "2103.09935"  # the paper whose networks we take this one to have
# The batches and rates of the scales are our choice, and untuned.
_MEDIUM = Recipe(
    transducer=dataclasses.replace(speech.TransducerConfig.preset("small"), trunk=TRUNK),
    external=speech.LanguageModelConfig(layers=2, size=512, embedding_size=64),
    source=speech.LanguageModelConfig(size=160, embedding_size=32),  # as the predictor
    recordings=32,
    batch_seconds=32 * 20,  # LibriSpeech's recordings are shorter, so all 32 stay.
    lines=64,
    peak_rate=2e-3,
    retraining_rate=6e-4,
)
_LARGE = Recipe(
    transducer=dataclasses.replace(speech.TransducerConfig.preset(_ASSUMED), trunk=TRUNK),
    external=speech.LanguageModelConfig.preset("external"),
    source=speech.LanguageModelConfig.preset("source"),
    recordings=64,
    batch_seconds=64 * 20,
    lines=128,
    peak_rate=5e-4,
    retraining_rate=1.5e-4,
)
SCALES = {
    "medium": dataclasses.replace(
        FULL,
        minutes=10 * 60,
        steps=Steps(500, 4000, 8000, 1000, retraining=(500, 1000, 2000)),
        sample_size=64,
        recipe=_MEDIUM,
        sentences=200_000,
    ),
    "paper": dataclasses.replace(
        FULL,
        minutes=50 * 60,  # Their frames lie on the device.
        steps=Steps(2000, 8000, 20_000, 2000, retraining=(1000, 2000, 4000)),
        sample_size=64,
        recipe=_LARGE,
        sentences=1_000_000,
    ),
}
CAPTION = (
    "WER and CPU time against beam width, on a sample of the test recordings. Times are those of "
    "this experiment's networks, without the frozen encoder."
)
CHANGED_RULES = (
    "Our first design had one encoder layer, in 4 bits, and trained for 900 steps in float and 120 "
    "in 4 bits. It cost 1.9 points (1.3 to 2.5), so (a) was not shown. We then changed the design, "
    "and kept the criteria and the test speakers.",
)

# We have not read which quantizers the paper has. Only a policy that quantizes nearly every weight
# can make the whole 7.6 times smaller; `Systems` exempts the first encoder layer from it.
POLICIES = {"float": None, "tailored": TAILORED, "naive": "int4_max"}
# From mild fusion up to about the weights of the bundled `english-transducer`. Each reward roughly
# offsets the mean score of a label, which would otherwise cause deletions.
CANDIDATES = (
    Fusion(0.4, 0.2, 0.3),
    Fusion(0.8, 0.3, 0.9),
    Fusion(0.8, 0.6, 0.4),
    Fusion(1.1, 0.6, 0.9),
)
MARGIN = 1.3  # points of WER that the transducer of arXiv:2108.12074 loses
LEAST_GAIN = 1.5  # points of WER, from the abstract
PILOT_RUNS = 3

_COMPARED = {"float": "float", "tailored": "4 bits"}
_PAPERS_LABELS = 46


def measure(plan: Plan, data: str | None, trials: Trials) -> dict[str, Any]:
    """Measures word errors as ``[run][speaker]``, and the CPU times of all beam widths."""
    sets = fusion_data.load(data, plan.minutes, plan.sentences)
    systems = Systems(sets, plan.recipe, plan.steps, trials)
    convergence = systems.convergence  # first, or other trials would count its CPU time again
    fusion, beam = _tune(systems, sets.validation, plan), plan.beams[-1]
    runs = trials.seeds(plan.runs)

    def score(search: tuple[int, Fusion], runs: list[int]) -> Iterator[dict[str, Any]]:
        return _score_runs(systems, list(POLICIES), {x: sets.test.half(x) for x in runs}, *search)

    def sweep(run: int, size: int, beams: tuple[int, ...], fusion: Fusion) -> dict[str, Any]:
        return _sweep_beams(systems, sets.test.half(run).sample(size, run), run, beams, fusion)

    scores = systems.trials.each_mapped("test runs", score, [((beam, fusion), x) for x in runs])
    cases = [(run, plan.sample_size, plan.beams, fusion) for run in runs]
    return {
        "data": sets.describe(),
        "convergence": convergence,
        "weights": list(fusion),
        "beams": list(plan.beams),
        "scores": by_key(scores),
        "sweep": by_key(systems.trials.each("beam widths", sweep, cases)),
        "ratio": _compress_large_system(),
    }


def estimate_seconds(plan: Plan) -> float:
    """Estimates the time of all training on one device, if no network converges early."""
    *shorter, longest = plan.steps.retraining
    # The first run also tries the shorter lengths. Naive steps count as tailored ones.
    in_4_bits = sum(shorter) + plan.runs * (len(POLICIES) - 1) * longest
    seconds = 0.0
    for name in "transducer", "external", "source":
        in_float = sum(plan.steps.stages_of(name).values()) + plan.runs * longest
        seconds += in_float * time_one_step(plan.recipe, name, None)
        seconds += in_4_bits * time_one_step(plan.recipe, name, TAILORED)
    return seconds


def pilot(data: str | None, trials: Trials) -> dict[str, Any]:
    """Chooses the fusion weights, and measures the scatter of (a), on the validation speakers."""
    sets = fusion_data.load(data, FULL.minutes, FULL.sentences)
    systems = Systems(sets, FULL.recipe, FULL.steps, trials)
    convergence = systems.convergence
    fusion = _tune(systems, sets.validation, FULL)

    def score(search: tuple[int, Fusion], runs: list[int]) -> Iterator[dict[str, Any]]:
        return _score_runs(systems, list(_COMPARED), dict.fromkeys(runs, sets.validation), *search)

    cases = [((FULL.beams[-1], fusion), run) for run in trials.seeds(PILOT_RUNS)]
    return {
        "scores": by_key(systems.trials.each_mapped("pilot runs", score, cases)),
        "weights": list(fusion),
        "convergence": convergence,
        "runs": FULL.runs,
        "test_words": sets.test.count_words().tolist(),
    }


def _tune(systems: Systems, validation: Scored, plan: Plan) -> Fusion:
    """Returns the weights with the fewest validation errors in float and in 4 bits together.

    All systems share them, since the noise of separate choices would pass for a difference.
    """
    run = systems.trials.first_seed

    def count(fusion: Fusion, size: int, beam: int) -> float:
        total = 0.0
        for number, system in enumerate(_COMPARED):  # each on recordings of its own
            recognizer = systems.load(POLICIES[system], run, beam, fusion)
            total += _count_errors(recognizer, validation.sample(size, number)).sum()
        return total

    cases = [(fusion, plan.sample_size, plan.beams[-1]) for fusion in CANDIDATES]
    return CANDIDATES[np.argmin(systems.trials.each("fusion weights", count, cases))]


def _count_errors(recognizer: speech.SpeechRecognizer, scored: Scored) -> np.ndarray:
    """Returns each speaker's word errors."""
    waveforms = (utterance.waveform for utterance in scored.recordings)
    heard = recognizer.transcribe_all(waveforms, recognizer.sample_rate)
    return scored.count_errors([transcription.text for transcription in heard])


def _score_runs(
    systems: Systems, names: list[str], scored_by_run: dict[int, Scored], beam: int, fusion: Fusion
) -> Iterator[dict[str, Any]]:
    """Yields for each run each speaker's "words", and each system's errors in them."""
    systems.retrain_together([POLICIES[name] for name in names], list(scored_by_run))
    for run, scored in scored_by_run.items():
        results = {"words": scored.count_words()}
        for name in names:
            results[name] = _count_errors(systems.load(POLICIES[name], run, beam, fusion), scored)
        yield results


def _sweep_beams(
    systems: Systems, sample: Scored, run: int, beams: tuple[int, ...], fusion: Fusion
) -> dict[str, Any]:
    """Decodes a sample with each beam width in turn, so that all meet the same load of the CPU."""
    # The control of the gain from fusion comes first, and leaves the frozen frames in their cache.
    reward = Fusion(length_reward=fusion.length_reward)
    rewarded = _count_errors(systems.load(POLICIES["tailored"], run, beams[-1], reward), sample)

    results: dict[str, Any] = {x: {"alone": {}, "fused": {}} for x in _COMPARED}
    for beam, search, system in itertools.product(beams, ("alone", "fused"), _COMPARED):
        if search == "fused" and beam == 1:  # Greedy search takes no language model.
            continue
        weights = fusion if search == "fused" else Fusion()
        recognizer = systems.load(POLICIES[system], run, beam, weights)
        started = time.process_time()
        errors = _count_errors(recognizer, sample)
        cpu_seconds = time.process_time() - started
        results[system][search][beam] = {"errors": errors, "cpu_seconds": cpu_seconds}
    sizes = {"words": sample.count_words(), "seconds": sample.recordings.seconds.sum()}
    return results | sizes | {"rewarded": rewarded}


def _compress_large_system() -> float:
    """Returns bytes in float over bytes in four bits, for the networks of arXiv:2103.09935."""
    labels = np.zeros((1, 2), np.int32)
    frames = np.zeros((1, 8, 240), np.float32), np.zeros((1, 8), np.float32)

    def deploy(in_float: Any, *inputs: np.ndarray) -> Any:
        policy = in_float.named_policies[POLICIES["tailored"]]
        # The policy derives the scales of weights from their values, and learns none.
        variables = in_float.init(jax.random.key(0), *inputs) | {"clips": {"weights": {}}}
        return deploy_variables(policy, variables)["params"]

    def deploy_all() -> list[Any]:
        config = speech.TransducerConfig.preset(_ASSUMED)
        networks = [deploy(speech.Transducer(config, _PAPERS_LABELS), *frames, labels)]
        for name in "source", "external":
            config = speech.LanguageModelConfig.preset(name)
            networks.append(deploy(speech.LanguageModel(config, _PAPERS_LABELS), labels))
        return networks

    # Shapes and types suffice, so no weights are drawn.
    return compression_report(jax.eval_shape(deploy_all)).ratio


def _gain_of_fusion(results: dict[str, Any], system: str) -> claims.Estimate:
    """Estimates the points of WER that a system gains by fusion, with the widest beam."""
    sweep, beam = results["sweep"], str(results["beams"][-1])
    alone, fused = (sweep[system][search][beam]["errors"] for search in ("alone", "fused"))
    return over_splits(np.subtract(alone, fused), sweep["words"])


def judge(results: dict[str, Any]) -> list[Claim]:
    """Judges the abstract's claims."""
    scores, sweep = results["scores"], results["sweep"]
    gain = _gain_of_fusion(results, "tailored")
    # Four bits can keep no more of a gain than the language models bring in float.
    if _gain_of_fusion(results, "float").value < LEAST_GAIN:
        gain = gain._replace(high=np.inf)
    alone = sweep["tailored"]["alone"][str(results["beams"][-1])]["errors"]
    by_reward = over_splits(np.subtract(alone, sweep["rewarded"]), sweep["words"])

    def excess(system: str, than: str) -> claims.Estimate:
        return over_splits(np.subtract(scores[system], scores[than]), scores["words"])

    return [
        Claim(
            "a",
            "A 4-bit RNN-T with 4-bit language models is nearly as accurate as the float system.",
            quantize,
            "WER increase over float",
            excess("tailored", "float"),
            claims.at_most(MARGIN),
            " points",
            control=Control("Naive clipping", excess("naive", "float")),
        ),
        Claim(
            "b",
            "This accuracy requires quantizers tailored to each part of the network.",
            sawb_plus,
            "WER increase with every clipping threshold at the maximum",
            excess("naive", "tailored"),
            claims.gain(1.0),
            " points",
            control=Control("Float instead", excess("float", "tailored")),
        ),
        Claim(
            "b",
            "The tailored quantizers also limit the cost of training.",
            None,
            "The abstract names no baseline",
        ),
        Claim(
            "c",
            "The 4-bit system is 7.6 times smaller than the float system.",
            None,
            f"We must guess the paper's sizes, and get {results['ratio']:.1f}",
        ),
        Claim(
            "d",
            "With a wide beam and density-ratio fusion, the real-time factor is 0.06.",
            None,
            "The paper uses simulated hardware",
        ),
        Claim(
            "d",
            "The 4-bit system is 3.4 times as fast as a 16-bit system.",
            None,
            "The paper uses simulated hardware",
        ),
        Claim(
            "e",
            "The 4-bit system keeps most of the gain from language models: over 1.5 points of WER.",
            speech.density_ratio,
            "WER reduction from fusion in 4 bits",
            gain,
            claims.at_least(LEAST_GAIN),
            " points",
            control=Control("Per-label reward alone", by_reward),
        ),
    ]


def compare(results: dict[str, Any]) -> list[Row]:
    """Returns the abstract's figures beside ours."""
    cost, naive_cost, *_, gain = judge(results)
    float_gain, gain_in_4_bits = (_gain_of_fusion(results, x).value for x in _COMPARED)
    kept = f"{gain_in_4_bits / float_gain:.0%}" if float_gain > 0 else "float gains nothing"
    return [
        Row("WER increase of 4 bits (ours with a float first layer)", "nearly none", cost.figure),
        Row("Further increase with naive quantizers", "claimed", naive_cost.figure),
        Row("WER reduction from fusion, in 4 bits", "over 1.5 points", gain.figure),
        Row("Share of float's reduction", "most", kept),
        Row(
            "Compression, at the paper's assumed size", "7.6 times", f"{results['ratio']:.1f} times"
        ),
    ]


def compare_sizes(plan: Plan) -> list[Row]:
    """Returns the largest networks, what is in 4 bits, and how long it trains."""
    steps, recipe = plan.steps, plan.recipe
    retraining = "until it converges, at most " * (len(steps.retraining) > 1)

    def describe_layers(recipe: Recipe) -> str:
        encoder = f"{recipe.transducer.encoder_layers} x {recipe.transducer.encoder_size}"
        return f"{encoder} per direction; {recipe.external.layers} x {recipe.external.size:,}"

    return [
        Row(
            "Layers x cells of encoder; of external model",
            f"we assume {describe_layers(_LARGE)}",
            describe_layers(recipe),
        ),
        Row(
            "In 4 bits",
            "the RNN-T and its language models",
            f"the same, but for a frozen encoder and the first of "
            f"{recipe.transducer.encoder_layers} layers above it",
        ),
        Row("Batch of the RNN-T", UNREAD, f"at most {recipe.batch_seconds:,} seconds"),
        Row("Steps of the RNN-T in float", UNREAD, f"{steps.ctc + steps.transducer:,}"),
        Row("Steps of each network in 4 bits", UNREAD, f"{retraining}{steps.retraining[-1]:,}"),
    ]


def describe(results: dict[str, Any]) -> list[str]:
    """Says how the test was made."""
    external, source, reward = results["weights"]
    scores = results["scores"]
    in_float = over_splits(scores["float"], scores["words"]).value
    return [
        f"The beam is {results['beams'][-1]}. Validation speakers chose the weights: {external:g} "
        f"for the external model, {source:g} for the source model, and {reward:g} per label. "
        f"The float WER is then {in_float:.1f}%.",
        f"Intervals cover the speakers and {len(scores['words'])} retrainings of the same float "
        "networks. Each is scored on half of the speakers; for (e), on a sample.",
    ]


def tabulate(results: dict[str, Any]) -> dict[str, list[list[str]]]:
    """Returns the validation losses that chose each network's steps of retraining."""
    table = [["Network", "Steps", "In 4 bits, as the steps double", "In float"]]
    for name, found in results["convergence"].items():
        losses = ", ".join(f"{loss:.3f}" for loss in found["losses"])
        remark = "" if has_converged(found["losses"]) else ", not converged"
        table.append([name, f"{found['steps']:,}{remark}", losses, f"{found['float']:.3f}"])
    caption = (
        "Validation loss per character after retraining, in the first run. A network has converged "
        f"if twice the steps lower its loss in 4 bits by less than {TOLERANCE:.0%}:"
    )
    return {caption: table}


def describe_design(pilot: dict[str, Any]) -> list[str]:
    """Says how likely the full plan is to show (a)."""
    scores = pilot["scores"]
    differences = np.subtract(scores["tailored"], scores["float"])
    cost = 100 * differences.sum() / np.sum(scores["words"])

    def power(effect: float) -> float:
        sizes = {"num_splits": pilot["runs"], "num_speakers": len(pilot["test_words"])}
        return predict_power(differences, scores["words"], effect=effect, **sizes)

    return [
        f"In {len(differences)} pilot runs, 4 bits cost {cost:.1f} points. At that cost, the power "
        f"to decide (a) is {power(abs(MARGIN - cost)):.0%}; at no cost, it is {power(MARGIN):.0%}."
    ]


def draw(results: dict[str, Any]) -> Any:
    """Draws WER and real-time factor against beam width."""
    figure, (accuracy, speed) = figures.row_of_panels("Accuracy", "Speed")
    sweep = results["sweep"]
    searches = {"alone": ("--", "alone"), "fused": ("-", "with fusion")}
    for (system, name), color in zip(_COMPARED.items(), figures.COLORS, strict=False):
        for search, (line, words) in searches.items():
            by_beam = sweep[system][search]
            beams = [int(beam) for beam in by_beam]
            rates = [100 * np.sum(x["errors"]) / np.sum(sweep["words"]) for x in by_beam.values()]
            factors = [sum(x["cpu_seconds"]) / sum(sweep["seconds"]) for x in by_beam.values()]
            style = {"color": color, "linestyle": line, "marker": "o", "label": f"{name}, {words}"}
            accuracy.plot(beams, rates, **style)
            speed.plot(beams, factors, **style)
    for panel in accuracy, speed:
        panel.set_xscale("log", base=2)
        panel.set_xticks(results["beams"], list(map(str, results["beams"])))
        panel.set_xlabel("Beam width")
    accuracy.set_ylabel("WER, %")
    speed.set(ylabel="CPU seconds per second of speech", ylim=(0, None))
    speed.legend(frameon=False)
    return figure
