"""A builder of tensorflow-datasets, the oracle for `record_folder`."""

import itertools
import os
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gossamer.core.files import data_folder, record_folder
from gossamer.core.files.record_folder import Generate, Record
from gossamer.core.guards import paths

tfds = data_folder.import_tfds()


class RecordBuilder(tfds.core.GeneratorBasedBuilder):
    """The records that a function generates, in their order."""

    VERSION = tfds.core.Version(record_folder.VERSION)

    def __init__(
        self,
        name: str,
        features: Mapping[str, Any],
        generate: Generate,
        data_dir: str | os.PathLike[str],
    ):
        self._record_features, self._generate = features, generate
        # The instance's own name, instead of the class's, gives it a folder of its own.
        self.__dict__["name"] = paths.plain_name(name)
        super().__init__(data_dir=paths.plain_path(data_dir), file_format="array_record")

    def __reduce__(self) -> Any:  # for learners in other processes
        return RecordBuilder, (self.name, self._record_features, self._generate, self.data_dir_root)

    @property
    def skipped(self) -> list[str]:
        """Why rows were left out, one message each."""
        return self.info.metadata["skipped"]

    def open(self, split: str) -> Sequence[Record]:
        """Random access to the examples of a split; none if it is absent."""
        return self.as_data_source(split=split) if split in self.info.splits else []

    def _info(self) -> Any:
        return tfds.core.DatasetInfo(
            builder=self,
            features=tfds.features.FeaturesDict(self._record_features),
            metadata=tfds.core.MetadataDict(skipped=[]),
            disable_shuffling=True,
        )

    def _split_generators(self, dl_manager: Any) -> dict[str, Iterator[tuple[int, Record]]]:
        del dl_manager  # nothing to download
        splits = {}
        for split in record_folder.SPLITS:
            examples = self._generate_examples(split)
            if first := next(examples, None):  # an empty split cannot be written
                splits[split] = itertools.chain([first], examples)
        return splits

    def _generate_examples(self, split: str) -> Iterator[tuple[int, Record]]:
        return enumerate(self._generate(split, self.skipped))
