"""Entry point of the console script: dispatches to the module of a command.

Each command is a module with a ``main(arguments)``, imported on demand to keep startup fast.
"""

import atexit
import gc
import importlib
import os
import sys
import warnings

from ..core.guards import gpu_memory
from ..core.guards.interruption import closed_pipe
from ..core.guards.texts import show
from ..core.training.host_memory import keep_freed_memory
from . import _messages, train

JOBS = {  # the commands by what their user wants, with the purpose of each
    "start here": {
        "quickstart": "try sparse gradients, gossip and 4-bit training (no download needed)",
        "demo": "transcribe audio, then quantize Whisper and fine-tune it with gossip",
        "check": "check that results on your GPU or TPU match the CPU",
        "paper": "test the claims of one of the ten implemented papers",
    },
    "recordings": {
        "transcribe": "transcribe audio files",
        "serve": "run an OpenAI-compatible speech-to-text server",
        "align": "force-align a transcript to audio",
        "export": "export a speech recognition model to run without JAX",
    },
    "quantization": {
        "quantize": "quantize a Hugging Face model, ONNX file or training run to 4 bits",
        "audit": "analyze a quantized speech recognition model or language model",
    },
    "training": {
        "train": "train or fine-tune a model, with resumable checkpoints",
        "evaluate": "evaluate a model on held-out data",
        "corpus": "check or prepare speech corpora",
        "alternatives": "generate n-best lists for a speech corpus",
    },
    "multi-host training": {
        "head": "start a Ray head node for asynchronous or elastic training",
        "node": "add this machine to a cluster to host workers for `train --engine ray`",
    },
    "text and images": {
        "explain": "attribute a text classifier's predictions to training examples",
        "suspects": "find likely label errors in a text classification dataset",
        "translate": "translate sentences",
        "classify": "classify images with a trained model",
    },
    "physics": {
        "exciton": "compute a monolayer's exciton states in an electric or magnetic field",
        "fit-exciton": "fit exciton parameters to measured lines or spectra",
        "fit-photocurrent": "fit the field per volt and the 2s-2p splitting to a photocurrent map",
        "spins": "simulate a layered magnet: Curie temperature, order, hysteresis",
        "transition": "find the ordering temperature of a magnet from its couplings",
    },
    "utilities": {
        "cache": "list or remove cached quantized models, compiled code and prepared data",
        "bench": "run benchmarks and the large-batch study",
    },
}
COMMANDS = {name: purpose for job in JOBS.values() for name, purpose in job.items()}

TRAINED = tuple(field for field in train.FIELDS if field != "ngram")  # n-grams are only counted
ON_CLUSTERS = (*(["train", field] for field in TRAINED), ["bench", "study"])

USAGE = """usage: gossamer [--cluster CLUSTER] COMMAND [options]

4-bit quantization, gossip averaging and sparse gradients for JAX, with implementations of ten
papers.

{commands}

examples:
  gossamer transcribe recording.wav
  gossamer train parakeet --data calls.tsv --run runs/calls
  gossamer paper 2110.11199
  srun gossamer --cluster slurm train vision --model resnet18 --learners 16

`--cluster` runs multi-process training, with one data-parallel replica per device. CLUSTER is
slurm, ompi, mpi4py, k8s, auto, or HOST:PORT,NUMBER,INDEX (the address of the first process, the
number of processes, and the index of this process).
`gossamer COMMAND --help` lists a command's common options, and `--help-all` lists all its options.
Set GOSSAMER_DEBUG=1 to show tracebacks for errors."""
_YOUNG_OBJECTS = 50_000  # between two collections; Python has 2,000


@closed_pipe()
def main(arguments: list[str] | None = None) -> int:
    """Runs the command line: the words after ``gossamer``, by default from `sys.argv`.

    Returns:
        The exit status: 0, 1 if a run or part of it failed, 2 for bad input, 128 + signal number.

    Raises:
        SystemExit: see `closed_pipe`; also from a command's parser, after help or usage errors.
    """
    if arguments is None:  # the process is the command's own
        arguments = sys.argv[1:]
        _collect_garbage_seldom()
        gpu_memory.share()  # with other commands, and with a notebook that starts this one
    if not arguments or arguments[0] in _messages.HELP_FLAGS:
        show(_usage())
        return 0
    if arguments[0] in ("-V", "--version"):
        from .. import __version__

        show(f"gossamer {__version__}")
        return 0
    cluster = None
    if arguments[0] == "--cluster":
        cluster, arguments = "".join(arguments[1:2]), arguments[2:]
        if not arguments:
            show("gossamer: `--cluster CLUSTER` stands before a command.", file=sys.stderr)
            return 2
    if arguments[0] not in COMMANDS:
        show(
            f"gossamer: no command {arguments[0]!r}; choose from {', '.join(COMMANDS)}.",
            file=sys.stderr,
        )
        return 2
    keep_freed_memory()
    warnings.formatwarning = _messages.format_warning
    try:
        if cluster is not None:
            _join(cluster, arguments)
        command = importlib.import_module(f".{arguments[0].replace('-', '_')}", __package__)
        return command.main(arguments[1:]) or 0
    except KeyboardInterrupt:
        return 130
    except Exception as error:
        line = _messages.describe(error)
        if line is None or isinstance(error, BrokenPipeError) or os.environ.get("GOSSAMER_DEBUG"):
            raise
        show(f"gossamer: {line}", file=sys.stderr)
        return 1 if isinstance(error, FloatingPointError) else 2


def _collect_garbage_seldom() -> None:
    """Saves a tenth of a short command's time: imports make many objects, and none is garbage."""
    gc.set_threshold(_YOUNG_OBJECTS)
    atexit.register(gc.freeze)  # or Python would search them all once more as it ends


def _join(cluster: str, arguments: list[str]) -> None:
    """Joins the processes of a cluster, if the command is one that runs on a cluster."""
    if arguments[:2] not in ON_CLUSTERS:
        known = ", ".join(" ".join(words) for words in ON_CLUSTERS)
        raise ValueError(f"`--cluster` is for {known}; leave it out.")
    from ..core import processes

    processes.join(cluster)


def _usage() -> str:
    sections = []
    for job, commands in JOBS.items():
        lines = [f"  {name:<18}{purpose}" for name, purpose in commands.items()]
        sections.append("\n".join([f"{job}:", *lines]))
    return USAGE.format(commands="\n\n".join(sections))
