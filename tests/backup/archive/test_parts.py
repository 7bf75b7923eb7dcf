"""The second listing of a long log, which skips its old segments."""

from neumann.backends.prefetch import Prefetcher
from neumann.backends.router import Backends
from neumann.backup.archive.parts import list_with_parts
from neumann.format import names
from neumann.format.ids import Timeline
from tests.sim.disk import SimDisk
from tests.support.memory_backend import MemoryBackend, Storage


def test_it_shows_a_new_segment_and_ignores_the_listing_of_another_thread():
    *old, new = (names.segment_name(Timeline(1, 1), index) for index in range(1, 1200))
    part = new + names.PART
    storage = Storage(dict.fromkeys([*old, part], b"log"))
    backend, files = MemoryBackend(storage=storage), Backends(SimDisk())
    files.mount(backend)

    def while_the_part_is_read(operation, key):
        if (operation, key) == ("get", part):
            files.entries(backend.location, after=old[-2])
            storage.objects[new] = b"sealed"

    storage.on_request = while_the_part_is_read
    listed, parts = list_with_parts(files, backend.location, Prefetcher(files, 1), lambda path: False)
    assert listed == [*old, new, part]
    assert dict(parts.data) == {backend.path(part): b"log"}
    storage.is_down = True  # The sizes of the old segments still take no request.
    assert files.stat(backend.path(old[0])).size_bytes == 3
