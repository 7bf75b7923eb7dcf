"""Invalid content under a valid checksum is reported as corruption, and not as a bug in neumann.

The tests build such files by hand. `run_here` runs a helper's job in this process.
"""

import msgpack
import pytest

from neumann.env.worker import run_here
from neumann.errors import Corrupt
from neumann.format import manifest, record, table
from neumann.storage.store.helper_jobs import VERIFY


def test_a_table_with_a_number_as_an_address(tmp_path):
    # A table file of one block with two rows. Its first list has their addresses, which must be strings.
    content = msgpack.packb([["a", 1], [b"", b""], [1, 2], [1, 2]])
    blocks = table.MAGIC + table.encode_block(content)
    index = table.Index(("a",), [len(blocks)], [2], "b")
    ref = manifest.TableRef(bytes(32), 2, 0, len(content), "a", "b")
    end = table.encode_end(index, 2, 0, len(content), ref.digest)
    path = tmp_path / "invalid.table"
    path.write_bytes(blocks + table.encode_filter(table.fingerprints_of("ab")) + end)

    # The error names the offset of that block.
    with pytest.raises(Corrupt, match=f"offset {len(table.MAGIC)}:"):
        run_here(VERIFY, {"tables": [(str(path), ref)]})


def test_a_manifest_with_a_number_as_its_term_gaps():
    # The last field, which should list the term gaps, is a number.
    fields = ((), (), 0, (), None, (), (), None, 3, 1, (), 7)
    with pytest.raises(Corrupt):
        manifest.decode(record.encode(manifest.MAGIC, fields), "manifest")
