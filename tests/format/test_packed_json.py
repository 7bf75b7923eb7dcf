"""The fast path of `to_json` gives the same result as a walk through the value."""

import json
from random import Random

from neumann.format import values
from neumann.format.command import unpack_value
from neumann.format.packed_json import to_json
from tests.support.odd_values import packed_value


def test_odd_values_have_the_same_json_on_both_paths():
    random = Random(1)
    for packed in (packed_value(random) for _ in range(3000)):
        assert json.dumps(to_json(packed)) == json.dumps(values.plain(unpack_value(packed))), packed
