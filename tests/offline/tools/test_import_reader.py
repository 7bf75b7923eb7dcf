"""A file that another program must unpack is refused with a pipe that unpacks it."""

import bz2
import io
import lzma

import pytest

from neumann.errors import BadInput
from neumann.offline.tools.import_reader import utf8_lines
from neumann.remedy import admin_command


@pytest.mark.parametrize(("compress", "program"), [(bz2.compress, "bzip2"), (lzma.compress, "xz")])
def test_a_compressed_file_is_refused_with_its_program(compress, program):
    file = io.BytesIO(compress(b"id,name\n1,a\n"))

    with pytest.raises(BadInput) as refused:
        list(utf8_lines(file, "utf-8", bytes_max=1000))

    assert refused.value.remedy.endswith(f"{program} -dc FILE | {admin_command('import', '-')}")
