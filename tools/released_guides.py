"""Archives the Python blocks of the README and the guides, at a release.

    python tools/released_guides.py

A page's blocks, in their order, are one script. The scripts replace those of the previous release
in tests/released/guides.tar.xz, so that nobody edits one to make it pass.
tests/released/guides_test.py runs them against later code.
"""

import io
import re
import tarfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
PYTHON_BLOCK = re.compile(r"^```python\n(.*?)^```", re.MULTILINE | re.DOTALL)


def main() -> None:
    """Writes the archive, in which each script has the path of its page."""
    with tarfile.open(ROOT / "tests/released/guides.tar.xz", "w:xz") as archive:
        for page in [ROOT / "README.md", *sorted((ROOT / "docs").rglob("*.md"))]:
            blocks = PYTHON_BLOCK.findall(page.read_text(encoding="utf-8"))
            if blocks:
                script = "\n".join(blocks).encode()
                member = tarfile.TarInfo(page.relative_to(ROOT).as_posix())
                member.size = len(script)
                archive.addfile(member, io.BytesIO(script))


if __name__ == "__main__":
    main()
