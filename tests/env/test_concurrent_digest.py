"""`ConcurrentDigest` gives the digest of hashlib."""

import hashlib
import os

import pytest

from neumann.env.concurrent_digest import ConcurrentDigest


@pytest.mark.parametrize("count", [0, 1, 4, 13])
def test_the_digest_is_that_of_all_pieces_in_order(count):
    pieces = [os.urandom(1024 * 1024) for _ in range(count)]
    digest = ConcurrentDigest(hashlib.blake2b())
    for piece in pieces:
        digest.update(piece)

    assert digest.digest() == hashlib.blake2b(b"".join(pieces)).digest()
