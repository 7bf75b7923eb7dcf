"""Asserts on the class and the `detail` of an error."""

import contextlib

import pytest


@contextlib.contextmanager
def raises_with(error_class, *fields, **values):
    """`pytest.raises` for an error whose detail has these fields, and these values."""
    with pytest.raises(error_class) as raised:
        yield raised
    detail = raised.value.detail
    assert set(fields) <= detail.keys() and values.items() <= detail.items(), (raised.value, detail)
