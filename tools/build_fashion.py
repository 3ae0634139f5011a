"""Rebuilds ``vision/bundled/fashion.npz`` from Debian's package of Fashion-MNIST.

    apt-get install dataset-fashion-mnist
    python tools/build_fashion.py
    python tools/build_fashion.py --folder fashion-mnist    # instead: all images, as PNG files

The first 600 images of each class of the training set and the first 200 of the test set, in the
order of the package: enough to compare networks and training methods, small enough to bundle. The
archive holds ``train_images`` [6000, 28, 28] and ``train_labels`` [6000], uint8, and the same for
the test; it is the same byte for byte however often it is built.
"""

import argparse
import gzip
import pathlib
import tempfile

import numpy as np
import PIL.Image

SOURCE = pathlib.Path("/usr/share/datasets/fashion-mnist")
BUNDLED = pathlib.Path(__file__).parents[1] / "vision" / "bundled" / "fashion.npz"
PARTS = {"train": ("train", 600), "test": ("t10k", 200)}


def read(path: pathlib.Path) -> np.ndarray:
    """An array in the IDX format: two zeros, type, number of axes, sizes, then bytes."""
    content = gzip.decompress(path.read_bytes())
    shape = np.frombuffer(content, ">i4", count=content[3], offset=4)
    return np.frombuffer(content, np.uint8, offset=4 + 4 * content[3]).reshape(shape.tolist())


def first_of_each(labels: np.ndarray, number: int) -> np.ndarray:
    """Indices of the first of each class, in rising order."""
    chosen = [np.flatnonzero(labels == label)[:number] for label in np.unique(labels)]
    return np.sort(np.concatenate(chosen))


def read_split(source: pathlib.Path, prefix: str) -> tuple[np.ndarray, np.ndarray]:
    """The images and labels of a split."""
    images = read(source / f"{prefix}-images-idx3-ubyte.gz")
    return images, read(source / f"{prefix}-labels-idx1-ubyte.gz")


def write_folder(source: pathlib.Path, folder: pathlib.Path) -> None:
    """Writes all images as ``SPLIT/CLASS/NUMBER.png``; the folder appears when it is whole."""
    with tempfile.TemporaryDirectory(dir=folder.parent) as beside:
        draft = pathlib.Path(beside, folder.name)
        for split, (prefix, _) in PARTS.items():
            for number, (image, label) in enumerate(zip(*read_split(source, prefix), strict=True)):
                path = draft / split / str(label) / f"{number:05}.png"
                path.parent.mkdir(parents=True, exist_ok=True)
                PIL.Image.fromarray(image).save(path)
        draft.rename(folder)


def main() -> None:
    """Writes the archive, or the folder."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--output", type=pathlib.Path, default=BUNDLED, help="file to write")
    parser.add_argument("--folder", type=pathlib.Path, help="write all images there instead")
    parser.add_argument("--source", type=pathlib.Path, default=SOURCE, help="of the four IDX files")
    arguments = parser.parse_args()
    source, output, folder = arguments.source, arguments.output, arguments.folder
    if not source.exists():
        parser.error("install the package dataset-fashion-mnist, or give --source")
    if folder is not None:
        if folder.exists() or not folder.parent.is_dir():
            parser.error("--folder must be a new name in a folder that exists")
        write_folder(source, folder)
        return
    arrays = {}
    for split, (prefix, number) in PARTS.items():
        images, labels = read_split(source, prefix)
        chosen = first_of_each(labels, number)
        arrays |= {f"{split}_images": images[chosen], f"{split}_labels": labels[chosen]}
    np.savez_compressed(output, **arrays)
    pixels = arrays["train_images"] / 255
    print(f"{output.stat().st_size:,} bytes; mean {pixels.mean():.4f}, std {pixels.std():.4f}")


if __name__ == "__main__":
    main()
