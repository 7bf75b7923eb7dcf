"""The parts of test_replaced_files.py and test_old_pickles.py that run in a process of another release."""

import dataclasses
import importlib
import json
import os
import pickle
import sys
import typing

import neumann


def field_names(kind):
    if dataclasses.is_dataclass(kind):
        return [field.name for field in dataclasses.fields(kind) if field.init]
    return list(getattr(kind, "_fields", ()))


def _records_in(hint):
    """The dataclasses and named tuples that a value of this type can contain."""
    parts = list(typing.get_args(hint))
    if isinstance(hint, type) and field_names(hint):
        yield hint
        parts += typing.get_type_hints(hint).values()
    for part in parts:
        yield from _records_in(part)


def print_pickles():
    """Pickle an instance of each public value, and of the values in it. Each field holds its own name."""
    hints = [getattr(neumann, name) for name in neumann.__all__]
    if neumann.__version__ == "0.3.0":  # it returned a Held, but did not export the class
        hints.append(importlib.import_module("neumann.client.locks").Held)
    samples = []
    for kind in {kind for hint in hints for kind in _records_in(hint)}:
        names = field_names(kind)
        samples.append([kind.__module__, kind.__name__, names, pickle.dumps(kind(*names)).hex()])
    print(json.dumps(samples))


def print_late_imports(new_package, modules):
    """Replace the files, import each module in a process of its own, and print what that loads or raises."""
    package = neumann.__path__[0]
    os.rename(package, f"{package}.old")
    os.symlink(new_package, package)
    importlib.invalidate_caches()
    for module in modules:
        if child := os.fork():
            os.waitpid(child, 0)
            continue
        before = set(sys.modules)
        error = ""
        try:
            importlib.import_module(f"neumann.{module}")
        except Exception as raised:
            error = f"{type(raised).__name__}: {raised}"
        loaded = [name for name in sys.modules.keys() - before if name.startswith("neumann.")]
        print(json.dumps([module, error, loaded]), flush=True)
        os._exit(0)
