"""Threads and processes give the batches in their order, from any position."""

import subprocess
import sys
import threading

import numpy as np
import pytest

from gossamer.core.training import readers


@pytest.mark.parametrize("num_readers", [0, 3])
def test_a_position_is_the_number_of_the_next_batch(num_readers):
    stream = readers.ReadAhead(np.square, num_readers, length=9)
    assert [next(stream) for _ in range(3)] == [0, 1, 4]
    assert stream.get_state() == {"next_index": 3}
    stream.set_state({"next_index": 7})
    assert list(stream) == [49, 64]


@pytest.mark.parametrize(("held", "size"), [(threading.Lock(), 1), (None, 2**42)])
def test_threads_go_on_if_the_work_cannot_be_copied_or_batches_are_huge(held, size, monkeypatch):
    monkeypatch.setattr(readers, "_PATIENCE", 0)
    monkeypatch.setattr(readers, "_NOTABLE_SHARE", 0)
    stream = readers.ReadAhead(lambda n: (np.broadcast_to(n, size), held)[0], 8, length=5)
    assert [batch[0] for batch in stream] == [0, 1, 2, 3, 4]
    assert stream.num_processes == 0


# It has no guard of its top level, as users' scripts have none.
SCRIPT = """
import mmap
import numpy as np
from gossamer.core.training import readers
print("began")
readers._PATIENCE, readers._NOTABLE_SHARE, readers._MOST_THREADS = 0, 0, 1
{make}
plain, quick = make(0), make(2)
kept = [next(quick) for _ in range(7)]
np.testing.assert_equal(kept, [next(plain) for _ in range(7)])
for batch in kept:  # An array in shared memory would hold open files.
    for array in batch.values():
        while isinstance(array, np.ndarray) and array.base is not None:
            array = array.base
        assert not isinstance(array, mmap.mmap)
print(quick.num_processes, quick.get_state())
"""
IMAGES = """
from gossamer.vision import loader, open_data
make = lambda number: loader.batches(open_data("fashion"), batch_size=8, num_threads=number)
"""
PROMPTS = """
from gossamer.speech.corpora.corpus import telephone_prompts
data, options = telephone_prompts(), dict(sample_rate=8000, speed=(0.9, 1.1), buckets=[(12, 2)])
"""
TRANSDUCER = """
from gossamer.speech.training.loader import batches
make = lambda number: batches(data.train, data.vocabulary, num_threads=number, **options)
"""
HYBRID = """
from gossamer.speech.training.loader import batches
options["targets"] = [np.arange(50)] * len(data.train)
make = lambda number: batches(data.train, None, num_threads=number, **options)
"""


@pytest.mark.sampled(0, 1)
@pytest.mark.parametrize(
    "make", [IMAGES, PROMPTS + TRANSDUCER, PROMPTS + HYBRID], ids=["images", "transducer", "hybrid"]
)
def test_processes_take_over_with_the_same_batches(make, tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT.format(make=make))
    command = [sys.executable, tmp_path / "train.py"]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=300)
    assert (ended.stdout, ended.returncode) == ("began\n2 {'next_index': 7}\n", 0), ended.stderr
