"""How the command line spells the options that several commands share.

A field of a configuration keeps its name, which programs and run folders use. Annotated with one of
these spellings, it gets the flag that the same thing has in every command.
"""

from typing import Any

import tyro


def flag(name: str, *aliases: str, metavar: str | None = None) -> Any:
    """Makes the annotation that spells a field `name`, at whatever depth it is nested.

    Args:
        name: the whole flag, such as ``--optimizer.steps``.
        *aliases: other flags that mean the same.
        metavar: what the help calls the value; by default its type.
    """
    bare_name = name.removeprefix("--")
    return tyro.conf.arg(name=bare_name, prefix_name=False, aliases=aliases, metavar=metavar)


MODEL = flag("--model", metavar="MODEL")
DATA = flag("--data", metavar="DATA")
LEARNING_RATE = flag("--optimizer.learning-rate", "--optimizer.peak-learning-rate")
# A folder of results has two flags in every command, and the help shows both.
RUN_FOLDER = flag("--run", "--output", metavar="FOLDER")
OUTPUT_FOLDER = flag("--output", "--run", metavar="FOLDER")
