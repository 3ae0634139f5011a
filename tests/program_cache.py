"""Where tests keep their compiled programs: outside the checkout, so a new clone finds them too.

JAX names an entry by a digest of the program, the compiler and its options, so none goes stale.
"""

import contextlib
import hashlib
import os
import platform
import re
import time
from pathlib import Path

UNUSED_SECONDS = 30 * 24 * 3600  # after which a program is taken to be of code that has changed


def find_folder():
    """The folder for this kind of processor, whose machine code another may not run."""
    cpuinfo = Path("/proc/cpuinfo")
    description = cpuinfo.read_text() if cpuinfo.exists() else ""
    instruction_sets = re.search("(?m)^(flags|Features).*", description)
    # Only Linux lists them; elsewhere each host has its own folder.
    processor = instruction_sets[0] if instruction_sets else platform.node()
    kind = hashlib.sha256(processor.encode()).hexdigest()[:16]
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return caches / "gossamer-development" / f"programs-{kind}"


def prune(folder):
    """Removes programs long unused, and the empty files of killed processes, which JAX keeps."""
    for path in folder.glob("*-cache"):
        with contextlib.suppress(FileNotFoundError):  # other tests may be pruning too
            status = path.stat()
            if status.st_size == 0 or time.time() - status.st_atime > UNUSED_SECONDS:
                path.unlink()
