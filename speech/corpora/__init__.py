"""Speech and text corpora: readers, and generators of synthetic speech."""

from ...core.moved_names import keep_attributes as _keep_attributes

_keep_attributes(__name__)
