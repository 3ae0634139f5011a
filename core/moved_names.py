"""Module paths of earlier releases that have moved: programs that import them keep working.

An old path gives the very module that stands at the new one, both in an import and as an attribute
of its old package. The new path is logged at level INFO; a warning would fail under ``-W error``.
"""

import importlib
import logging
import os
import sys
from collections.abc import Sequence
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec, PathFinder
from importlib.util import spec_from_loader
from types import ModuleType
from typing import Any

# Folders that are gone; their modules are in the table below.
PACKAGES = [
    "devices",
    "physics.interactions",
    "physics.magnetism",
    "physics.optics",
    "physics.polar",
    "physics.samplers",
    "quickstart",
    "speech.hybrids",
]

# Modules that kept their names, by their old and their new folder.
# fmt: off
KEPT = {
    ("benchmarks.analysis", "core.wire"): ("hlo",),
    ("cli", "physics.excitons.files"): ("measured_file",),
    ("core", "benchmarks.analysis"): ("accelerator", "overlap", "traffic"),
    ("core", "core.wire"): ("hlo",),
    ("core", "core.asynchrony"): ("event_scan", "journal", "ray_runtime", "schemes", "stragglers",
        "traces"),
    ("core", "core.files"): ("code_pages", "data_folder", "page", "table_file", "text_table",
        "whole_file", "whole_folder"),
    ("core", "core.gossip"): ("base_graph", "bias_correction", "mixing", "mixing_analysis",
        "push_sum", "topology", "topology_algebra", "topology_figures"),
    ("core", "core.gradient_compression"): ("error_feedback", "low_rank", "selection",
        "sparsification"),
    ("core", "core.quantization"): ("audit", "bit_allocation", "calibration", "convolution",
        "quantizer", "quantizers", "sites"),
    ("core", "core.quantization.files"): ("packing",),
    ("core", "core.runs"): ("checkpoint", "metrics", "progress", "run_folder"),
    ("core", "core.training"): ("diagnostics", "host_memory", "landscape", "moving_average",
        "weight_noise"),
    ("core.asynchrony", "core.asynchrony.peers"): ("peer",),
    ("core.gossip", "core.replicas"): ("collectives", "first_weights", "in_place", "lean_steps",
        "pieces", "savings", "shards", "surroundings", "unmapped"),
    ("core.quantization", "core"): ("integers",),
    ("core.quantization", "core.quantization.files"): ("model_size", "network_file", "packed_file",
        "packing"),
    ("core.quantization.native", "core.kernels"): ("calls", "library"),
    ("devices", "cli._devices"): ("catalog", "check", "comparison", "exchanges", "fields",
        "four_bits", "networks", "report"),
    ("language", "benchmarks.analysis"): ("agreement",),
    ("language", "language.classification"): ("classifier", "losses", "text_gradients", "training"),
    ("language", "language.explanation"): ("spans",),
    ("language", "language.hub"): ("minilm",),
    ("language", "language.texts"): ("corpora", "data", "packages", "records", "table", "tokens"),
    ("physics", "benchmarks.analysis"): ("hydrogen",),
    ("physics", "physics.excitons"): ("fitting", "keldysh", "materials", "stark"),
    ("physics", "physics.spins.model"): ("lattice",),
    ("physics.interactions", "physics.spins.model"): ("dipolar", "fields", "halo", "model"),
    ("physics.magnetism", "physics.spins.observables"): ("curie", "errors", "estimates",
        "hysteresis", "observables"),
    ("physics.optics", "physics.excitons"): ("spectra",),
    ("physics.polar", "physics.excitons"): ("hamiltonian", "laguerre", "resonances"),
    ("physics.samplers", "physics.spins.observables"): ("runs",),
    ("physics.samplers", "physics.spins.samplers"): ("clusters", "dynamics", "multispin", "sampler",
        "sharding", "sweeps", "tempering"),
    ("quickstart", "cli._quickstart"): ("own_files", "report", "training"),
    ("speech", "benchmarks.analysis"): ("operations",),
    ("speech", "core.layers"): ("recurrence",),
    ("speech", "speech.audio"): ("pauses", "waveform_batches"),
    ("speech", "speech.corpora"): ("sclite",),
    ("speech", "speech.decoding"): ("beam", "fusion", "recognizer", "streaming"),
    ("speech", "speech.features"): ("augmentation", "filter_bank", "front_end",
        "length_perturbation", "random_subsets", "running_moments"),
    ("speech", "speech.jobs"): ("evaluation", "language_model_audit", "quantization_report",
        "quantization_study"),
    ("speech", "speech.networks"): ("calibration", "language_model", "layers", "lstm", "policies",
        "transducer"),
    ("speech", "speech.pipeline"): ("terminal",),
    ("speech", "speech.reports"): ("figures", "prompt_card", "quantization_figures", "report",
        "summary"),
    ("speech", "speech.scoring"): ("alternations", "sclite_report", "word_error", "word_mapping"),
    ("speech", "speech.training"): ("batch_plan", "batch_reading", "label_noise", "lattice",
        "loader", "perturbation", "recipe", "training_data", "transducer_loss", "warm_start"),
    ("speech.corpora", "speech.audio"): ("containers", "sphere"),
    ("speech.corpora", "speech.corpora.synthetic"): ("splicing", "synthesis", "synthetic_corpus",
        "telephone", "voices"),
    ("speech.decoding", "speech.config"): ("bundled", "packed_language_model", "packed_recognizer"),
    ("speech.decoding", "speech.hub"): ("icefall", "mlperf"),
    ("speech.deployment", "speech.runtime"): ("array_layers", "array_products", "array_whisper",
        "description", "packed_transducer", "trunk"),
    ("speech.hybrids", "speech.config"): ("hybrid_folder",),
    ("speech.hybrids", "speech.decoding"): ("confidence", "hybrid", "word_search"),
    ("speech.hybrids", "speech.deployment"): ("hybrid_export",),
    ("speech.hybrids", "speech.graphs"): ("letter_to_sound", "lexicon", "pronunciations"),
    ("speech.hybrids", "speech.graphs.hmm"): ("alignment", "group_sums", "state_graph", "textgrid",
        "tying"),
    ("speech.hybrids", "speech.networks"): ("acoustic", "acoustic_model"),
    ("speech.hybrids", "speech.runtime"): ("packed_hybrid",),
    ("speech.hybrids", "speech.training.hybrid"): ("flat_start", "frame_batches", "hybrid_targets",
        "linear_probe", "phone_graph", "sequence_loss"),
    ("speech.networks", "core.layers"): ("native_recurrence", "recurrence"),
    ("speech.networks", "speech.hub"): ("whisper_constants",),
    ("speech.scoring", "speech.jobs"): ("evaluation",),
    ("speech.transcriber", "speech.pipeline"): ("batch", "formats", "inputs", "main", "options",
        "terminal"),
}
# fmt: on

# Modules that have other names.
RENAMED = {
    "cli.train_language": "cli.train_classifier",
    "cli.train_speech": "cli.train_transducer",
    "benchmarks.analysis.image_study": "vision.study",
    "benchmarks.analysis.image_study_config": "vision.study_config",
    "benchmarks.analysis.image_study_results": "vision.study_results",
    "core.async_runtime": "core.asynchrony.runtime",
    "core.async_training": "core.training.asynchronous",
    "core.birkhoff": "core.gossip.mixing_matrix",
    "core.blocks": "core.quantization.granularity",
    "core.compression": "core.quantization.files.model_size",
    "core.exchange": "core.training.distribute",
    "core.landscape_slice": "core.training.weight_noise",
    "core.local_steps": "core.gossip.local_sgd",
    "core.machine": "benchmarks.analysis.cluster",
    "core.microbatches": "core.training.step",
    "core.mixture": "core.gossip.mixing_matrix",
    "core.nodes": "core.gossip.hierarchical",
    "core.noise": "core.trees",
    "core.one_bit": "core.gradient_compression.sign",
    "core.paths": "core.trees",
    "core.phases": "core.gossip.unroll",
    "core.push_pull": "core.asynchrony.exchange",
    "core.quantized": "core.quantization.tensor",
    "core.quantized_variables": "core.quantization.sites",
    "core.ray_learner": "core.asynchrony.ray_actor",
    "core.similarity": "core.training.gradient_similarity",
    "core.straight_through": "core.quantization.quantizer",
    "core.thread_learner": "core.asynchrony.threads",
    "core.train_step": "core.training.step",
    "language.encoder_config": "language.config",
    "language.explanation_page": "language.explanation.page",
    "language.layers": "language.networks",
    "language.models": "language.networks",
    "language.padding": "language.texts.tokens",
    "language.phrases": "language.texts.data",
    "language.pretrained": "language.hub.minilm",
    "language.retrieval": "benchmarks.analysis.agreement",
    "language.run_config": "language.config",
    "language.translation.run_config": "language.translation.config",
    "language.translation.transformer_config": "language.translation.config",
    "physics.exciton": "physics.excitons",
    "physics.exciton_figures": "physics.excitons.figures",
    "physics.exciton_report": "physics.excitons.report",
    "physics.exciton_study": "physics.excitons.study",
    "physics.grid_solvers": "benchmarks.analysis.exciton_cross_checks",
    "physics.interactions.conventions": "physics.spins.model.model",
    "physics.magnetism.dichroism": "physics.spins.observables.observables",
    "physics.optics.dissociation": "physics.excitons.spectra",
    "physics.optics.faddeeva": "physics.excitons.spectra",
    "physics.optics.franz_keldysh": "physics.excitons.line_shapes",
    "physics.optics.haydock": "benchmarks.analysis.exciton_cross_checks",
    "physics.optics.junction": "physics.excitons.line_shapes",
    "physics.optics.line_broadening": "physics.excitons.line_shapes",
    "physics.optics.propagation": "benchmarks.analysis.exciton_cross_checks",
    "physics.samplers.randomness": "physics.spins.samplers.sampler",
    "physics.spin_figures": "physics.spins.study.figures",
    "physics.spin_materials": "physics.spins.model.materials",
    "physics.spin_report": "physics.spins.study.report",
    "physics.spin_study": "physics.spins.study.study",
    "speech.combination": "speech.decoding.ensemble",
    "speech.configs": "speech.config.presets",
    "speech.corpora.audio": "speech.audio.reading",
    "speech.engines": "speech.jobs.transducer",
    "speech.experiment": "speech.jobs.transducer",
    "speech.hybrids.acoustic_model_config": "speech.config.hybrid",
    "speech.hybrids.hybrid_config": "speech.config.hybrid",
    "speech.hybrids.hybrid_run": "speech.jobs.hybrid",
    "speech.hybrids.hybrid_training": "speech.training.hybrid.frame_loss",
    "speech.hybrids.training": "speech.training.hybrid.frame_loss",
    "speech.language_model_config": "speech.config.language_model",
    "speech.language_model_run": "speech.jobs.language_model",
    "speech.language_model_run_config": "speech.config.language_model_run",
    "speech.language_model_training": "speech.training.language_model",
    "speech.names": "speech.config.run",
    "speech.nbest_lists": "speech.jobs.alternatives",
    "speech.run_config": "speech.config.run",
    "speech.tempo": "speech.features.augmentation",
    "speech.transducer_config": "speech.config.transducer",
    "speech.word_times": "speech.transcript",
    "vision.batch_statistics": "vision.calibration",
    "vision.conversion": "vision.models.torch_weights",
    "vision.names": "vision.config",
    "vision.run_config": "vision.config",
    "vision.slices": "vision.study_results",
}

MOVED = RENAMED | {
    f"{old}.{name}": f"{new}.{name}" for (old, new), names in KEPT.items() for name in names
}

# The helpers of the benchmarks have left the wheel. This variable names the folder benchmarks of a
# checkout, in which an installed gossamer finds them.
BENCHMARKS = "GOSSAMER_BENCHMARKS"


def keep_attributes(package_name: str) -> None:
    """Makes the modules that have left a package its attributes, each imported at its first use.

    Python binds a module to its package on import, so programs could write
    ``core.gossip.collectives`` without importing it. Call this last in the package's `__init__`.
    """
    namespace = vars(sys.modules[package_name])
    find_listed = namespace.get("__getattr__")  # loads the names of the package's stub

    def find_attribute(name: str) -> Any:
        path = f"{package_name}.{name}"
        old = path.removeprefix("gossamer.")
        if old in MOVED or old in PACKAGES:
            return importlib.import_module(path)
        if find_listed is None:
            raise AttributeError(f"module {package_name!r} has no attribute {name!r}")
        return find_listed(name)

    namespace["__getattr__"] = find_attribute


class MovedModules(MetaPathFinder, Loader):
    """Finds modules by their old paths."""

    def find_spec(
        self, fullname: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """See `MetaPathFinder.find_spec`."""
        house, _, old = fullname.partition(".")
        if fullname.startswith("gossamer.benchmarks._") and BENCHMARKS in os.environ:
            return PathFinder.find_spec(fullname, [os.environ[BENCHMARKS]])
        if house != "gossamer" or old not in {*PACKAGES, *MOVED}:
            return None
        if old in PACKAGES:
            return spec_from_loader(fullname, self, is_package=True)
        logging.getLogger("gossamer").info("%s has moved to gossamer.%s", fullname, MOVED[old])
        return spec_from_loader(fullname, self)

    def create_module(self, spec: ModuleSpec) -> ModuleType | None:
        """The module at its new path; an empty one for a folder."""
        old = spec.name.removeprefix("gossamer.")
        if old in PACKAGES:
            return None
        module = importlib.import_module(f"gossamer.{MOVED[old]}")
        spec.loader_state = module.__spec__
        return module

    def exec_module(self, module: ModuleType) -> None:
        """Gives back to a module that is loaded already what the import has overwritten."""
        if module.__name__.removeprefix("gossamer.") in PACKAGES:
            keep_attributes(module.__name__)
        elif module.__spec__ is not None and module.__spec__.loader_state is not None:
            module.__spec__ = module.__spec__.loader_state
