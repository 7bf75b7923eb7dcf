"""Asserts on the class and the `detail` of an error."""

import contextlib

import pytest


@contextlib.contextmanager
def raises_with(error_class, *fields, **values):
    """Like `pytest.raises`, but the error's `detail` must have the keys `fields` and the items `values`."""
    with pytest.raises(error_class) as raised:
        yield raised

    detail = raised.value.detail
    assert set(fields) <= detail.keys(), (raised.value, detail)
    assert values.items() <= detail.items(), (raised.value, detail)
