"""Pairs the async API with the sync one, for test_twins.py, and copies the docstrings that both have.

The "twin" of an async class or function is its sync counterpart, such as `SyncTable` for `Table`. A twin
repeats the docstring in its source, because editors read it there. `scripts/check --fix` runs this module.
"""

import ast
import inspect
import re
from pathlib import Path

import neumann
import neumann.sync

ITERATORS = ("SyncWatch", "SyncRows", "SyncFoundRows")
"""These are not compared, because their async counterparts follow the protocol of async generators."""
# Pairs of (async class, sync class).
TWINS = [
    (neumann.Store, neumann.sync.Store),
    *(
        (getattr(neumann, name.removeprefix("Sync")), getattr(neumann, name))
        for name in neumann.__all__
        if name.startswith("Sync") and name not in ITERATORS
    ),
]
FUNCTIONS = [(neumann.open, neumann.sync.open), (neumann.connect, neumann.sync.connect)]
DIFFERENT_DOCSTRINGS = {
    "open": "only the async store must be awaited",
    "Store.close": "an async client closes for one event loop",
    "Store.lead": "a task can be cancelled, but a thread cannot",
    "Store.lock": "a task can be cancelled, but a thread cannot",
    "Store.revert": "the async store reads the changes in another thread",
    "Store.transact": "the function is async or plain",
    "Store.watch": "a sync watch starts during the call",
    "Queue.work": "handlers are tasks or threads",
}
"""The twins that behave differently, and how."""


def public_methods(cls):
    members = inspect.getmembers(cls, inspect.isfunction)
    return {name: method for name, method in members if not name.startswith("_")}


def function_pairs():
    """Return each public async function or method with its twin."""
    pairs = list(FUNCTIONS)
    for original, twin in TWINS:
        pairs += [(method, getattr(twin, name, None)) for name, method in public_methods(original).items()]
    return [(original, twin) for original, twin in pairs if twin]  # A test reports a missing twin.


def sync_wording(docstring):
    """Return an async docstring with its examples as a sync program writes them."""
    plain = re.sub(r"\bawait |\basync (?=with |for )", "", docstring)
    return plain.replace("neumann.connect(", "neumann.sync.connect(")


def _place_of(function):
    """Return the file of a function, and the number of its first line, which may be a decorator."""
    code = inspect.unwrap(function).__code__
    return Path(code.co_filename), code.co_firstlineno


def _definition(source, first_line):
    for node in ast.walk(ast.parse(source)):
        is_function = isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        if is_function and (node.decorator_list or [node])[0].lineno == first_line:
            return node
    raise LookupError(f"no function begins in line {first_line}")


def _docstring_literal(function):
    """Return a docstring as it is written, with its quotes, escapes and indentation."""
    path, first_line = _place_of(function)
    source = path.read_text()
    return ast.get_source_segment(source, _definition(source, first_line).body[0])


def with_docstring(source, first_line, literal):
    """Return the source with `literal` as the docstring of the function that begins in this line."""
    definition = _definition(source, first_line)
    statement = definition.body[0]
    lines = source.splitlines(keepends=True)

    start, end = statement.lineno - 1, statement.end_lineno
    if ast.get_docstring(definition) is None:
        while lines[start - 1].lstrip().startswith("#"):  # A comment stays with its statement.
            start -= 1
        end = start

    lines[start:end] = [f"{' ' * statement.col_offset}{literal}\n"]
    return "".join(lines)


def copy_docstrings():
    """Rewrite each twin's docstring that is missing, or differs from the async one without a reason."""
    edits = [
        (*_place_of(twin), twin.__qualname__, sync_wording(_docstring_literal(original)))
        for original, twin in function_pairs()
        if original.__doc__
        and original.__qualname__ not in DIFFERENT_DOCSTRINGS
        and original is not twin  # Both inherit it.
        and twin.__doc__ != sync_wording(original.__doc__)
    ]

    # The last one comes first, so that the line numbers of the others stay valid.
    for path, first_line, name, literal in sorted(edits, reverse=True):
        path.write_text(with_docstring(path.read_text(), first_line, literal))
        print(f"{path}: copied the async docstring to {name}")


if __name__ == "__main__":
    copy_docstrings()
