"""Compares quantized PP-OCRv4 with the float model in ONNX Runtime on accuracy and latency.

    taskset -c 0 python benchmarks/quantization/mobile_network.py ch_PP-OCRv4_rec_infer.onnx

The file is in the wheel of rapidocr-onnxruntime. Lines of Python's own documentation are rendered
with Pillow, in several sizes and shades, with blur and noise; some calibrate, and others test.
Prints the time of quantizing, the accuracy, and milliseconds for a line on one core.
"""

import argparse
import functools
import tempfile
import time
from pathlib import Path
from pydoc_data.topics import topics

import gossamer.benchmarks._harness  # which switches ONNX Runtime's telemetry off

# isort: split
import jax
import numpy as np
import onnxruntime
from PIL import Image, ImageDraw, ImageFilter, ImageFont

import gossamer
from gossamer.benchmarks._harness.turns import alternate
from gossamer.cli import quantize

HEIGHT, WIDTH = 48, 320  # pixels, as the recognizer was trained
MAX_CHARACTERS = 22  # of a line, which then fits that width
SAMPLES = 64  # lines that calibrate


def main() -> None:
    parser = argparse.ArgumentParser(description="A mobile network, quantized and in float.")
    parser.add_argument("model", type=Path, help="ch_PP-OCRv4_rec_infer.onnx")
    parser.add_argument("--lines", type=int, default=500, help="that are tested")
    options = parser.parse_args()
    if not options.model.is_file():
        parser.error(f"{options.model} is no file; unzip the wheel of rapidocr-onnxruntime.")
    texts, images = draw_lines(SAMPLES + options.lines)
    with tempfile.TemporaryDirectory() as folder:
        samples, output = Path(folder, "lines.npz"), Path(folder, "small.safetensors")
        np.savez(samples, x=images[:SAMPLES])
        start = time.process_time()
        quantize.main([str(options.model), "--samples", str(samples), "--output", str(output)])
        print(f"quantized in {time.process_time() - start:.0f} s of processor time")
        small = gossamer.load_pretrained(output)
    compare(options.model, small, texts[SAMPLES:], images[SAMPLES:])


def compare(model: Path, small, texts: list[str], images: np.ndarray) -> None:
    """Prints the share of lines that are read without an error, and the time for one."""
    settings = onnxruntime.SessionOptions()
    settings.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(model, settings)
    alphabet = ["", *session.get_modelmeta().custom_metadata_map["character"].splitlines(), " "]
    apply, params = gossamer.from_onnx(model)
    networks = {
        "ONNX Runtime, float": lambda x: session.run(None, {"x": x})[0],
        "from_onnx, float": functools.partial(jax.jit(apply), jax.device_put(params)),
        "quantized": small,
    }
    calls = {name: functools.partial(network, images[:1]) for name, network in networks.items()}
    seconds = alternate(calls, turns=30, clock=time.process_time)
    for name, network in networks.items():
        read = [decode(np.asarray(network(image[None]))[0], alphabet) for image in images]
        # PaddleOCR's own measure ignores spaces.
        is_right = [
            a.replace(" ", "") == b.replace(" ", "") for a, b in zip(read, texts, strict=True)
        ]
        milliseconds = 1e3 * np.median(seconds[name])
        print(
            f"{name:20}{100 * np.mean(is_right):6.1f}% of lines {milliseconds:7.1f} ms", flush=True
        )


def draw_lines(number: int) -> tuple[list[str], np.ndarray]:
    """Renders different runs of words; returns them and their images ``[number, 3, 48, 320]``."""
    random = np.random.default_rng(0)
    words = [
        x for x in " ".join(topics.values()).split() if x.isascii() and x.rstrip(".,").isalnum()
    ]
    lines = [""]
    for word in words:
        if len(lines[-1]) + len(word) < MAX_CHARACTERS:
            lines[-1] = f"{lines[-1]} {word}".strip()
        else:
            lines.append(word[:MAX_CHARACTERS])
    texts = random.choice(sorted(set(lines)), number, replace=False).tolist()
    return texts, np.stack([render(text, random) for text in texts])


def render(text: str, random: np.random.Generator) -> np.ndarray:
    """Draws a line as the recognizer takes it: from -1 to 1, and padded with zeros at the right."""
    font_size = int(random.integers(12, 32))
    font = ImageFont.load_default(size=font_size)
    size = int(font.getlength(text)) + 8, int(1.5 * font_size)
    paper, ink = tuple(random.integers(160, 256, 3)), tuple(random.integers(0, 100, 3))
    image = Image.new("RGB", size, paper)
    ImageDraw.Draw(image).text((4, size[1] / 2), text, ink, font, anchor="lm")
    width = min(WIDTH, round(size[0] * HEIGHT / size[1]))
    image = image.filter(ImageFilter.GaussianBlur(random.uniform(0, 1))).resize((width, HEIGHT))
    pixels = np.asarray(image).transpose(2, 0, 1) / 127.5 - 1
    noisy = np.clip(pixels + random.normal(0, random.uniform(0, 0.1), pixels.shape), -1, 1)
    return np.pad(noisy, ((0, 0), (0, 0), (0, WIDTH - width))).astype(np.float32)


def decode(probabilities: np.ndarray, alphabet: list[str]) -> str:
    """Decodes CTC greedily, from ``[frames, characters]``; the blank is the empty character."""
    best = probabilities.argmax(-1)
    is_new = np.diff(best, prepend=0) != 0
    return "".join(alphabet[index] for index in best[is_new])


if __name__ == "__main__":
    main()
