"""Writes runs on the files that release 0.11.0 read wrongly, for `media_runs_test.py`.

    clips    a transducer, on videos that were joined without re-encoding; with its prepared data
    sensor   an image classifier, on 10-bit pixels in 16-bit PNG files

Run it in an empty folder, as `write_archive`.
"""

import os
import shutil
from pathlib import Path

import numpy as np
from PIL import Image

from gossamer.cli.main import main

from ..speech.audio.files import media
from . import write_archive

_STEPS = "--learners 1 --optimizer.steps 2 --log-every 1"
COMMANDS = {
    "clips": (
        "train transducer single --data clips.tsv --data.buckets 2.0 4 --data.speed 1 1 "
        "--data.join-probability 0 --data.spliced 0 --model.encoder-layers 1 "
        "--model.encoder-size 1 --model.no-bidirectional --model.predictor-size 4 "
        f"--model.joiner-size 4 --model.embedding-size 2 --model.reduce-after {_STEPS}"
    ),
    "sensor": (
        "train vision --data sensor --model resnet6 --width 0.125 --data.batch-size 8 "
        f"--engine vmap --statistics-images 8 {_STEPS}"
    ),
}
CLIP_SECONDS, NUM_CLIPS = 0.4, 3
_SPLITS = "train", "dev", "test"


def _write_inputs() -> None:
    for pitch, split in enumerate(_SPLITS, start=1):
        beep = 0.5 * np.sin(pitch * np.arange(round(8000 * CLIP_SECONDS)) / 4)
        path = media.write_joined_clips(Path(f"{split}.mp4"), beep, 8000, NUM_CLIPS)
        os.utime(path, (1e9, 1e9))  # whole seconds, which any file system keeps
    splits = ["train"] * 4 + ["dev", "test"]
    rows = [f"{number}\t{split}.mp4\tbeep\t{split}\n" for number, split in enumerate(splits)]
    Path("clips.tsv").write_text("name\taudio\ttext\tsplit\n" + "".join(rows), "utf-8")

    generator = np.random.default_rng(0)
    for place in ("train/a", "train/b", "test/a", "test/b"):
        (folder := Path("sensor", place)).mkdir(parents=True)
        for number in range(4):
            blocks = generator.integers(1024, size=(4, 4), dtype=np.uint16)
            Image.fromarray(blocks.repeat(8, 0).repeat(8, 1)).save(folder / f"{number}.png")


if __name__ == "__main__":
    os.environ["GOSSAMER_CACHE"] = "cache"
    _write_inputs()
    write_archive.COMMANDS |= COMMANDS
    write_archive._interrupt("clips", "compiling")
    write_archive._interrupt("sensor", "compiling")
    assert main([*COMMANDS["sensor"].split(), "--run", "runs/sensor"]) == 0
    shutil.make_archive("sensor", "tar", base_dir="sensor")  # `_pack` takes PNG files for figures
    prepared = [str(folder) for folder in Path("cache").glob("clips-*")]
    videos = [f"{split}.mp4" for split in _SPLITS]
    paths = [*videos, "clips.tsv", "sensor.tar", "runs", *prepared]
    write_archive._pack(f"media-{write_archive.RELEASE}", paths)
