"""Finds out which statements of the package run, also in processes that tests start.

The tracer of coverage.py slows all of Python, JAX included, and would falsify the times that
are recorded with it. Here only our own bytecode changes: before each statement of a function it
sets one byte of a file that is mapped into memory. That bytecode lies in a folder of its own, which
``PYTHONPYCACHEPREFIX`` names.
"""

import ast
import importlib.util
import marshal
import struct
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
PACKAGES = ["cli", "core", "language", "physics", "speech", "standalone", "testing", "vision"]
FLAGS_VARIABLE = "GOSSAMER_TEST_STATEMENTS"  # names the file of flags, a byte for each statement
_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef

# The flags are a builtin: Ray would try to pickle a global with the functions that use it.
_PREAMBLE = f"""
if not hasattr(__import__("builtins"), "__ran__"):
    with open(__import__("os").environ["{FLAGS_VARIABLE}"], "r+b") as __flags__:
        __import__("builtins").__ran__ = __import__("mmap").mmap(__flags__.fileno(), 0)
    del __flags__
"""
# A `__del__` may run while Python shuts down, after it has removed the added builtins.
_FLAG = "try: __ran__[{number}] = 1\nexcept NameError: pass"


def compile_package(bytecode):
    """Writes the flagging bytecode. Returns ``[file, function, line, is_ending]`` for each flag.

    An ending is a `return` or a function's last statement.
    """
    statements = []
    for package in PACKAGES:
        for path in sorted((ROOT / package).rglob("*.py")):
            module = ast.parse(path.read_bytes())
            _insert_flags(module, path.relative_to(ROOT).as_posix(), [], False, statements)
            module.body += ast.parse("pass").body  # so that an empty module has a statement
            start = next(i for i, node in enumerate(module.body) if not _must_be_first(node))
            module.body[start:start] = ast.parse(_PREAMBLE).body
            code = compile(ast.fix_missing_locations(module), path, "exec")
            _write_bytecode(code, path, bytecode)
    return statements


def _must_be_first(node):
    is_docstring = isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)
    return is_docstring or (isinstance(node, ast.ImportFrom) and node.module == "__future__")


def _insert_flags(node, file, scope, is_in_function, statements):
    """Flags the statements below `node` that run at a call, not at the import."""
    if isinstance(node, ast.ClassDef | _FUNCTIONS):
        scope = [*scope, node.name]
        is_in_function = not isinstance(node, ast.ClassDef)
    children = list(ast.iter_child_nodes(node))
    for field in ("body", "orelse", "finalbody"):
        block = getattr(node, field, None)
        if is_in_function and isinstance(block, list):
            flagged = []
            for statement in block:
                if not _must_be_first(statement):
                    (flag,) = ast.parse(_FLAG.format(number=len(statements))).body
                    flagged.append(ast.increment_lineno(flag, statement.lineno - 1))
                    is_last = isinstance(node, _FUNCTIONS) and statement is block[-1]
                    is_ending = is_last or isinstance(statement, ast.Return)
                    statements.append([file, ".".join(scope), statement.lineno, is_ending])
                flagged.append(statement)
            setattr(node, field, flagged)
    for child in children:
        _insert_flags(child, file, scope, is_in_function, statements)


def _write_bytecode(code, source, bytecode):
    """Writes a file that Python takes for the compiled `source` (PEP 552)."""
    name = f"{source.stem}.{sys.implementation.cache_tag}.pyc"
    path = bytecode / source.parent.relative_to(source.anchor) / name
    status = source.stat()
    header = struct.pack("<III", 0, int(status.st_mtime), status.st_size)
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(importlib.util.MAGIC_NUMBER + header + marshal.dumps(code))
