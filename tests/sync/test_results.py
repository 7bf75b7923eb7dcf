"""Frameworks still recognize the result of `scan` and `find` as a generator, which it was until 0.5.0."""

import inspect
from dataclasses import dataclass

import pytest
from fastapi.encoders import jsonable_encoder

import neumann.sync

pytestmark = pytest.mark.integration


@dataclass
class User:
    team: str


def test_fastapi_encodes_every_row_even_after_a_truth_test(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        users = db.table("users", User)
        for name in ("ann", "bob", "eve"):
            users.put(name, User("red"))
        red = {"team": "red"}

        for read in (
            lambda: db.scan("users"),
            lambda: db.find("users", red),
            users.scan,
            lambda: users.find(red),
        ):
            rows = read()
            assert rows
            assert isinstance(rows, neumann.SyncRows)
            assert not inspect.isawaitable(rows)
            assert jsonable_encoder({"users": rows}) == {"users": [jsonable_encoder(row) for row in read()]}

        assert jsonable_encoder(db.scan("empty")) == []


async def test_an_async_result_is_an_async_generator(tmp_path):
    async with neumann.open(tmp_path) as db:
        assert inspect.isasyncgen(db.scan("users"))
        assert inspect.isasyncgen(db.find("users", {"team": "red"}))
