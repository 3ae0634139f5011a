"""The lines of docs/rnnt.md train an RNN-T in two processes, which are killed and resume."""

import contextlib
import os
import re
import subprocess
import sys
import time
from pathlib import Path

import numpy as np
import pytest
import soundfile

from gossamer.core.runs import metrics

GUIDE = Path(__file__).parents[3] / "docs/rnnt.md"
BEGINNING = """
import dataclasses, os, sys
import gossamer, jax, optax
from gossamer import speech

gossamer.core.processes.join(os.environ["CLUSTER"])
corpus, steps = speech.open_data(sys.argv[1]), int(sys.argv[2])

stored, reads = corpus.train, []
counted = dataclasses.replace(stored, read=lambda index: reads.append(index) or stored[index])
corpus = dataclasses.replace(corpus, train=counted)

config = speech.TransducerConfig(
    encoder_layers=1, encoder_size=8, bidirectional=False, reduce_after=(), embedding_size=4,
    predictor_size=8, joiner_size=8, dropout=0.0, embedding_dropout=0.0, dropconnect=0.0,
)
model = speech.Transducer(config, len(corpus.vocabulary))

def extract(batch):
    return speech.features.extract(batch["waveform"], waveform_paddings=batch["waveform_paddings"])

def loss(variables, batch, key):
    net = model.bind(variables)
    encoded, paddings = net.encode(*extract(batch))
    targets = paddings, batch["labels"], batch["label_paddings"]
    losses = speech.joint_transducer_loss(net.join, encoded, net.predict(batch["labels"]), *targets)
    return losses.mean(), {}

first = next(speech.batches(corpus, batch_size=2, num_readers=0))
variables = jax.jit(model.init)(jax.random.key(0), *jax.jit(extract)(first), first["labels"])
"""
END = "train_and_average('run', loss, variables, steps, jax.device_count())\nprint(len(reads))"
TIMEOUT = 600  # s
RESUMED_STEPS = 100


@pytest.fixture
def manifest(tmp_path):
    """Lists 29 short recordings, and a long one whose batch has one row for two processes."""
    random, lines = np.random.default_rng(0), ["audio\ttext\tsplit"]
    for number, seconds in enumerate([*random.uniform(0.33, 0.36, 29), 3.0]):
        soundfile.write(
            tmp_path / f"{number}.wav", random.normal(0, 0.1, int(8000 * seconds)), 8000
        )
        lines.append(f"{number}.wav\t{random.choice(['yes', 'no', 'stop'])}\ttrain")
    (tmp_path / "calls.tsv").write_text("\n".join(lines), encoding="utf-8")
    return tmp_path / "calls.tsv"


@contextlib.contextmanager
def launch(folder, manifest, steps, address, num_processes):
    """Starts processes with two devices in all, and kills them when the block ends."""
    section = GUIDE.read_text("utf-8").partition("### Long runs")[2].partition("\n#")[0]
    script = BEGINNING + re.search(r"(?s)```python\n(.*?)```", section)[1] + END
    script = script.replace("steps // 20 + 1", "20")  # The first launch has no end in sight.
    command = [sys.executable, "-c", script, manifest, str(steps)]
    folder.mkdir(exist_ok=True)
    with contextlib.ExitStack() as stack:
        processes = []
        for index in range(num_processes):
            variables = os.environ | {
                "CLUSTER": f"{address},{num_processes},{index}",
                "JAX_PLATFORMS": "cpu",
                "JAX_NUM_CPU_DEVICES": str(2 // num_processes),
            }
            process = subprocess.Popen(command, cwd=folder, env=variables, stdout=subprocess.PIPE)
            processes.append(stack.enter_context(process))
            stack.callback(process.kill)
        yield processes


def count_reads(process):
    """Waits for a process, and returns how many recordings it has read."""
    output, _ = process.communicate(timeout=TIMEOUT)
    assert process.returncode == 0
    return int(output.split()[-1])


def find_saved_step(folder):
    names = [path.name for path in folder.glob("run/checkpoints/*")]
    return max((int(name) for name in names if name.isdecimal()), default=0)


def read_losses(folder):
    return {row["step"]: row["loss"] for row in metrics.read_log(folder / "run") if "loss" in row}


@pytest.mark.release
@pytest.mark.checkout
def test_two_killed_processes_resume_and_train_as_one_does(tmp_path, manifest, free_address):
    shared, alone = tmp_path / "shared", tmp_path / "alone"
    with launch(shared, manifest, 10**6, free_address(), 2) as processes:
        deadline = time.monotonic() + TIMEOUT
        while not find_saved_step(shared):
            assert time.monotonic() < deadline
            assert [process.poll() for process in processes] == [None, None]
            time.sleep(0.05)
    steps = find_saved_step(shared) + RESUMED_STEPS

    with launch(shared, manifest, steps, free_address(), 2) as processes:
        reads = [count_reads(process) for process in processes]
    # Each has read half of the rows of the resumed steps, and a few batches ahead.
    assert max(reads) <= 4 * (RESUMED_STEPS + 16)

    with launch(alone, manifest, steps, free_address(), 1) as (process,):
        assert count_reads(process) > 6 * steps
    expected = read_losses(alone)
    assert expected[steps] < 0.75 * expected[10]
    # The processes' collectives may add in another order than one process's.
    assert read_losses(shared) == pytest.approx(expected, rel=1e-4)
