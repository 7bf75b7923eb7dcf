"""Tells the name that a client chose for itself from the default, `http/PRODUCT@WHO`, which a node assigns.

`name_like` turns any text into a valid name of a writer.
"""

import pytest

from neumann.format.naming import is_default_http_name, name_like


@pytest.mark.parametrize("text", ["http/curl@10.0.0.7", "http/curl@::1", "http/a@b@c", "http/@"])
def test_the_name_that_a_node_gives_is_recognized(text):
    assert is_default_http_name(name_like(text))


@pytest.mark.parametrize("name", ["http/curl", "curl@ops", "my-http/curl@ops", "unnamed"])
def test_any_other_name_is_a_chosen_one(name):
    assert not is_default_http_name(name)
