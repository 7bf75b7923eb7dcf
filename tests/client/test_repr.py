"""The `repr` of a store, table or queue identifies it in a failed assertion or a log, and shows no secret."""

from dataclasses import dataclass

import pytest

import neumann
import neumann.sync


@dataclass
class User:
    name: str


@pytest.mark.parametrize("module", [neumann, neumann.sync])
def test_a_client_shows_its_addresses_but_not_its_token(module):
    db = module.connect("127.0.0.1:1,127.0.0.1:2", token="hunter2")

    assert repr(db) == f"<{type(db).__name__} '127.0.0.1:1,127.0.0.1:2'>"
    assert repr(db.table("users", User)).endswith("Table 'users' of User>")
    assert repr(db.queue("mail")).endswith("Queue 'mail'>")


@pytest.mark.parametrize("shared", [False, True])
def test_a_store_shows_its_path_before_it_is_open(tmp_path, shared):
    db = neumann.open(tmp_path, shared=shared)
    assert repr(db) == f"<{type(db).__name__} '{tmp_path}'>"


def test_a_closed_store_and_the_parts_of_a_transaction(tmp_path):
    with neumann.sync.open(tmp_path) as db:
        table, queue = db.transact(lambda tx: (tx.table("users", User), tx.queue("mail")))

    assert repr(db) == f"<Store '{tmp_path}'>"
    assert repr(table) == "<SyncTransactionTable 'users' of User>"
    assert repr(queue) == "<TransactionQueue 'mail'>"
