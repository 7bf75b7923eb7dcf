"""An extension of Griffe that completes the signatures in the site's Python reference.

Griffe reads the source for mkdocstrings, and does not run it. So it knows neither the value of a constant nor
the constructor of a NamedTuple. This module runs in the environment of the site generator, which lacks the
package's dependencies. scripts/_site.py therefore writes the values of the defaults to a file.
"""

import json
from pathlib import Path
from typing import Any

import griffe

DEFAULTS = Path(__file__).resolve().parents[1] / "build/manual/defaults.json"


class Signatures(griffe.Extension):
    def __init__(self) -> None:
        self._defaults: dict[str, dict[str, str]] = json.loads(DEFAULTS.read_text())

    def on_function_instance(self, *, func: griffe.Function, **kwargs: Any) -> None:
        """Replace each default of a public function with its value."""
        for name, value in self._defaults.get(func.path, {}).items():
            # An overload may lack the parameter, or require it.
            if name in func.parameters and func.parameters[name].default is not None:
                func.parameters[name].default = value

    def on_class_members(self, *, cls: griffe.Class, **kwargs: Any) -> None:
        """Give a NamedTuple an `__init__` that takes its fields."""
        if "NamedTuple" not in map(str, cls.bases):
            return

        fields = [member for member in cls.attributes.values() if "property" not in member.labels]
        parameters = [
            griffe.Parameter(
                field.name,
                annotation=field.annotation,
                kind=griffe.ParameterKind.positional_or_keyword,
                default=field.value,
            )
            for field in fields
        ]
        cls.set_member("__init__", griffe.Function("__init__", parameters=griffe.Parameters(*parameters)))
