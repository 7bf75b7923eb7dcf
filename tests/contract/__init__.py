"""The contract of `Store`: every test runs on in-process, shared and remote stores, both sync and async.

Write a test once, without `await`, and use only the public API. Take the fixture `db`, and name the methods
that the test specifies with `@covers`. Tests share their stores, so each uses its own table names.
"""

import pytest

covers = pytest.mark.covers
