"""The sync and the async API have the same methods and parameters, and each is documented in full."""

import inspect
import re
from annotationlib import Format

import pytest

import neumann
from tests.sync.twins import (
    DIFFERENT_DOCSTRINGS,
    FUNCTIONS,
    TWINS,
    function_pairs,
    public_methods,
    sync_wording,
    with_docstring,
)

CLASSES = [cls for twins in TWINS for cls in twins]
CLASSES += [neumann.Client, neumann.EmbeddedStore, neumann.SharedStore, neumann.TransactionQueue]


def written_signature(function):
    """Return the signature with its annotations as text, because only some modules evaluate theirs."""
    return inspect.signature(function, annotation_format=Format.STRING)


def neutral_signature(function):
    """Return the signature as text, without the words that tell the two APIs apart."""
    text = str(written_signature(function)).replace("SyncWatch", "Generator[Change]")
    text = text.replace("AbstractAsyncContextManager", "Iterator").replace("Awaitable[T]", "T")
    text = re.sub(r" \| AsyncIterable\[tuple\[str, \w+\]\]", "", text)  # Only the async `put_many` takes one.
    return re.sub("Async|Sync", "", text)


@pytest.mark.parametrize(("original", "twin"), TWINS)
def test_twins_have_the_same_signatures(original, twin):
    expected = {name: neutral_signature(method) for name, method in public_methods(original).items()}
    assert {name: neutral_signature(method) for name, method in public_methods(twin).items()} == expected


@pytest.mark.parametrize(("original", "twin"), FUNCTIONS)
def test_the_functions_take_the_same_arguments(original, twin):
    assert written_signature(twin).parameters == written_signature(original).parameters


def test_twins_have_the_same_docstrings():
    different = {
        original.__qualname__
        for original, twin in function_pairs()
        if sync_wording(original.__doc__) != twin.__doc__
    }

    assert different == set(DIFFERENT_DOCSTRINGS), "edit the async docstring, and run scripts/check --fix"


@pytest.mark.parametrize("old", ["", '    """Old.\n\n    Text.\n    """\n'], ids=["missing", "outdated"])
def test_a_copied_docstring_changes_nothing_else(old):
    signature, body = "@decorated\ndef get(\n    key,\n):\n", "    # A comment.\n    return key\n"

    source = with_docstring(signature + old + body, 1, '"""New."""')

    assert source == f'{signature}    """New."""\n{body}'


def test_each_docstring_has_the_arguments_the_result_and_the_errors():
    functions = [function for twins in FUNCTIONS for function in twins]
    functions += [method for cls in CLASSES for method in public_methods(cls).values()]

    for function in functions:
        # A label is a word with a colon at the start of a line: a section or an argument.
        labels = set(re.findall(r"^[ *]*(\w+):", function.__doc__ or "", re.MULTILINE))
        declared = written_signature(function)
        required = {*declared.parameters, "Raises"} - {"self"}
        assert required <= labels, function
        if declared.return_annotation != "None":
            assert labels & {"Returns", "Yields"}, function
