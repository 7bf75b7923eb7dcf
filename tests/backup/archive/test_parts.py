"""`list_with_parts` lists an archive, reads its parts, and lists it again without its old segments.

A part holds the frames of a segment that is not sealed yet. The sealed segment may appear at any time.
"""

from neumann.backends.prefetch import Prefetcher
from neumann.backends.router import Backends
from neumann.backup.archive.parts import list_with_parts
from neumann.format import names
from neumann.format.ids import Timeline
from tests.sim.disk import SimDisk
from tests.support.memory_backend import MemoryBackend, Storage


def test_it_shows_a_new_segment_and_ignores_the_listing_of_another_thread():
    # A long log in an in-memory object store, with a part as its newest file.
    *old, new = (names.segment_name(Timeline(1, 1), index) for index in range(1, 1200))
    part = new + names.PART
    storage = Storage(dict.fromkeys([*old, part], b"log"))
    backend, files = MemoryBackend(storage=storage), Backends(SimDisk())
    files.mount(backend)

    # While the part is downloaded, another listing runs, and the sealed segment arrives.
    def interfere(operation, key):
        if (operation, key) == ("get", part):
            files.entries(backend.location, after=old[-2])
            storage.objects[new] = b"sealed"

    storage.on_request = interfere
    listed, parts = list_with_parts(files, backend.location, Prefetcher(files, 1), lambda path: False)

    assert listed == [*old, new, part]
    assert dict(parts.data) == {backend.path(part): b"log"}

    # The sizes of the old segments are still known without a request.
    storage.is_down = True
    assert files.stat(backend.path(old[0])).size_bytes == len(b"log")
