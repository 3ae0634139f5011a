"""The kinds of entries of the cache: where each lies, and which files gossamer writes into it."""

from typing import NamedTuple

ORIGIN = "origin.txt"  # in the folder of a model: the name by which it was opened


class Kind(NamedTuple):
    """What the entries of one kind have in common."""

    description: str
    places: tuple[str, ...]  # glob patterns for their folders, within the cache
    files: str  # a regular expression for the paths of their files, within such a folder


_GLOB_16, _GLOB_32 = 16 * "[0-9a-f]", 32 * "[0-9a-f]"
_DIGEST = "[0-9a-f]{32}"
_PROGRAM_ROOTS = "whisper/programs", "parakeet/programs", "standalone/programs"
_PROGRAM_ROOTS += "compiled", "cluster-programs"
_DATA_SET_FILES = (
    r"(dataset_info|features|metadata|(index|labels)-[^/]+)\.json|[^/]+\.labels\.txt|LICENSE"
    r"|[^/]+\.array_record-\d+-of-\d+"
)

MODELS = Kind(
    "quantized model",
    (f"whisper/{_GLOB_32}*", f"parakeet/{_GLOB_32}"),  # release 0.3.0 has longer names
    rf"origin\.txt|[48]-bits(-lean)?\.safetensors|blocks/{_DIGEST}\.safetensors",
)
PROGRAMS = Kind(
    "compiled programs",
    tuple(f"{root}/[0-9]*-*" for root in _PROGRAM_ROOTS),  # USER-VERSION
    # Ours, and those that JAX keeps for Ray's learners.
    rf"{_DIGEST}\.program|learners\.lock|[^/]+-[0-9a-f]{{64}}-(cache|atime)|xla_gpu_\w+/.+",
)
DIGESTS = Kind("checksums of models' files", ("digests",), _DIGEST)
GRAPHS = Kind("decoding graphs", ("graphs",), rf"{_DIGEST}\.safetensors")
SOURCES = Kind("texts and lengths of data sources", ("sources",), rf"{_DIGEST}\.json")
INDEXES = Kind(
    "index of training texts",
    (f"indexes/index-{_GLOB_16}-{_GLOB_16}",),
    r"basis\.safetensors|\d{9}\.npy",
)
EXPORTS = Kind(
    "export to ONNX",
    (f"onnx/{_GLOB_32}",),
    r"origin\.txt|model\.onnx(\.data)?|(labels|tokenizer)\.json",
)
FRAMES = Kind(
    "encoded recordings",
    (f"parakeet/frames/{_GLOB_32}", f"trunks/{_GLOB_16}"),
    rf"{_DIGEST}\.npy",
)
PACKAGES = Kind(
    "package with public texts",
    (f"packages/{_GLOB_32}",),
    r"[^/]+\.(whl|tar\.gz)|download-\w+/.+",
)
PREPARED = Kind(
    "prepared data",
    ("*", "texts/*"),
    # tensorflow-datasets writes VERSION or CONFIG/VERSION, and a draft beside VERSION.
    rf"([^/]+/)?(\d+\.\d+\.\d+/({_DATA_SET_FILES})|incomplete\.[^/]+/.+)|\.config/metadata\.json"
    # Decoded recordings, and what is derived from a manifest of them.
    r"|clips-[0-9a-f]{16}/(samples\.array_record|index\.zip)"
    r"|\d+\.\d+\.\d+/(side-moments\.npy|(fingerprints|sample-hashes)\.json"
    rf"|(opened|rows)-{_DIGEST}\.json(\.gz)?)",
)
KINDS = MODELS, PROGRAMS, DIGESTS, GRAPHS, SOURCES, INDEXES, EXPORTS, FRAMES, PACKAGES, PREPARED
