"""Encrypts, authenticates and compresses the objects of another backend. See docs/internals/format.md.

Callers use the usual keys. The objects are stored below `encrypted/`, where older releases do not look.

An object is a header with a random salt, followed by chunks of AES-256-GCM. Its key is derived with HKDF from
the data key, the salt and its identity, so it cannot be read under another name. The nonce is the number of
the chunk and a flag for the last one (the STREAM construction, as in age and Tink), so chunks cannot be
reordered or cut off. Chunks have a fixed size, which allows reads at any offset.
"""

from __future__ import annotations

import io
import os
import posixpath
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial

import lz4.frame

from neumann.backends.base import Backend, Entry, Stored, Upload
from neumann.backends.keys import COPIES, Keyring
from neumann.env.interfaces import ReadableFile
from neumann.errors import ColdObject, Corrupt
from neumann.format import names

# isort: split
# keys.py has already reported it if cryptography is missing.
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

CHUNK_BYTES = 64 * 1024
_MAGIC = b"NMNENC01"
_HEADER_BYTES = len(_MAGIC) + 32
_TAG_BYTES = 16
_SEALED_BYTES = CHUNK_BYTES + _TAG_BYTES
_PIECE_BYTES = 64 * CHUNK_BYTES
_UNPACKED_BYTES_MAX = 8 * CHUNK_BYTES
_FIRST_READ_CHUNKS = 4
"""The first read of an object fetches this many chunks, so a typical segment takes one request."""


class EncryptedBackend(Backend):
    """Wraps `storage`, a backend that is rooted at the repository, so that callers see only clear text."""

    def __init__(self, storage: Backend, key_file: str) -> None:
        super().__init__(storage.location)
        self.capabilities = storage.capabilities._replace(append=False, exact_sizes=False)
        self.keyring = Keyring(storage, key_file)
        self._storage = storage

    # --- reading ---------------------------------------------------------------------------------

    def probe(self, *, repair: bool = False) -> None:
        self._storage.probe()
        self.keyring.check(repair=repair)

    def repair_keys(self) -> None:
        self.keyring.check(repair=True)

    def list(self, key: str = "", *, after: str = "", limit: int | None = None) -> dict[str, Entry]:
        if self._repository_key(key):
            return self._storage.list(self._storage_key(key), after=after, limit=limit)

        # The top directory also holds the copies of the data key, which callers must not see.
        entries = self._storage.list(names.ENCRYPTED, after=after)
        visible = [name for name in entries if not name.startswith("key.")]
        return {name: entries[name] for name in visible[:limit]}

    def list_nested(self, key: str) -> Mapping[str, Mapping[str, Entry] | None]:
        return self._storage.list_nested(self._storage_key(key))

    def stat(self, key: str) -> Entry:
        return self._storage.stat(self._storage_key(key) if self._repository_key(key) else "")

    def read(self, key: str) -> Stored | None:
        stored = self._storage.read(self._storage_key(key))
        if stored is None:
            return None
        file = self._reader(key, _Bytes(stored.data))
        return Stored(file.pread(file.size(), 0), stored.tag)

    def read_range(self, key: str, offset: int, length: int) -> bytes:
        file = self.open(key)
        try:
            return file.pread(length, offset)
        finally:
            file.close()

    def open(self, key: str, entry: Entry | None = None) -> ReadableFile:
        return self._reader(key, self._storage.open(self._storage_key(key), entry))

    def open_exact(self, key: str, entry: Entry | None = None) -> ReadableFile:
        return self._reader(key, self._storage.open_exact(self._storage_key(key), entry))

    def cold_error(self, keys: Iterable[str]) -> ColdObject:
        return self._storage.cold_error(map(self._storage_key, keys))

    # --- writing ---------------------------------------------------------------------------------

    def create(self, key: str, data: bytes) -> None:
        self._storage.create(self._storage_key(key), self._seal(key, data))

    def write(self, key: str, data: bytes) -> None:
        self._storage.write(self._storage_key(key), self._seal(key, data))

    def replace(self, key: str, data: bytes, old: Stored) -> None:
        self._storage.replace(self._storage_key(key), self._seal(key, data), old)

    def append(self, key: str, data: bytes, offset: int) -> None:
        """Create an object. An encrypted object cannot grow, so `offset` must be 0."""
        if self._storage.capabilities.append:  # Create it atomically: a torn append looks like tampering.
            super().append(key, data, offset)
        else:
            self._storage.append(self._storage_key(key), self._seal(key, data), offset)

    def stored_size(self, key: str, data: bytes) -> int:
        size = len(self._compress_if_log(key, data))
        return _HEADER_BYTES + size + (size // CHUNK_BYTES + 1) * _TAG_BYTES

    def upload(self, key: str) -> Upload:
        assert not self._is_compressed(key), "the log is written in one piece"
        sealer = _Sealer(self.keyring.for_writing(), self._identity(key))
        return _SealedUpload(self._storage.upload(self._storage_key(key)), sealer, partial(self._reader, key))

    def link(self, source: str, key: str) -> None:
        assert self._identity(source) == self._identity(key)
        self._storage.link(self._storage_key(source), self._storage_key(key))

    def link_over(self, source: str, key: str) -> None:
        assert self._identity(source) == self._identity(key)
        self._storage.link_over(self._storage_key(source), self._storage_key(key))

    def check_links(self) -> None:
        # No file may precede the data key, whose creation needs a hard link anyway.
        if self.capabilities.hard_links and self._storage.exists(COPIES[0]):
            self._storage.at(names.ENCRYPTED).check_links()

    def sync(self, key: str) -> bool:
        return self._storage.sync(self._storage_key(key))

    def remove(self, key: str) -> None:
        self._storage.remove(self._storage_key(key))

    def remove_all(self, keys: Iterable[str]) -> None:
        self._storage.remove_all(map(self._storage_key, keys))

    def make_directory(self, key: str = "") -> None:
        if not key:
            self._storage.make_directory()
        if self._repository_key(key):
            self._storage.make_directory(self._storage_key(key))

    def remove_directory(self, key: str) -> None:
        self._storage.remove_directory(self._storage_key(key))

    def abort_uploads(self, begun_before_ns: int) -> None:
        self._storage.abort_uploads(begun_before_ns)

    def check_conditions(self, key: str) -> None:
        self._storage.check_conditions(self._storage_key(key))

    def may_be_writable(self) -> bool:
        return self._storage.may_be_writable()

    def check_access(self) -> None:
        self.keyring.for_writing()
        self.probe()
        self._storage.at(names.ENCRYPTED).check_access()

    # --- names -----------------------------------------------------------------------------------

    def _repository_key(self, key: str) -> str:
        """Return the key relative to the repository, whichever directory this view is rooted at."""
        return self.path(key)[len(self._storage.location) :].lstrip("/")

    def _storage_key(self, key: str) -> str:
        """Return the key under which the wrapped storage holds this object."""
        return f"{names.ENCRYPTED}/{self._repository_key(key)}"

    def _identity(self, key: str) -> str:
        """Return the name to which an object's encryption is bound: normally its key in the repository.

        A table file is named by its digest, and may be linked into any backup, so its directory is left out.
        """
        name = self._repository_key(key)
        return posixpath.basename(name) if names.parse_table(posixpath.basename(name)) else name

    def _is_compressed(self, key: str) -> bool:
        """Return whether the object belongs to the log. The blocks of table files are compressed already."""
        return self._repository_key(key).startswith(f"{names.WAL}/")

    def _compress_if_log(self, key: str, data: bytes) -> bytes:
        return bytes(lz4.frame.compress(data)) if self._is_compressed(key) else data

    def _seal(self, key: str, data: bytes) -> bytes:
        """Return the bytes to store for an object with this content."""
        sealer = _Sealer(self.keyring.for_writing(), self._identity(key))
        return sealer.seal(self._compress_if_log(key, data), is_last=True)

    def _reader(self, key: str, stored: ReadableFile) -> ReadableFile:
        """Wrap an open stored object in a reader of its clear text, which takes over closing it."""
        try:
            data_key = self.keyring.for_reading()
        except BaseException:
            stored.close()
            raise

        file = _Decrypted(stored, data_key, self._identity(key), self._storage.path(self._storage_key(key)))
        return _Decompressed(file) if self._is_compressed(key) else file


def _cipher(data_key: bytes, header: bytes, identity: str) -> AESGCM:
    """Derive the cipher of one object from the repository's data key."""
    return AESGCM(HKDF(SHA256(), 32, salt=header, info=os.fsencode(identity)).derive(data_key))


def _nonce(number: int, is_last: bool) -> bytes:
    """Return the 12-byte nonce of the chunk with this number."""
    return number.to_bytes(11) + bytes([is_last])


class _Sealer:
    """Encrypts one object. Only its last chunk is shorter than CHUNK_BYTES, and that one may be empty."""

    def __init__(self, data_key: bytes, identity: str) -> None:
        self._header = _MAGIC + os.urandom(_HEADER_BYTES - len(_MAGIC))
        self._cipher = _cipher(data_key, self._header, identity)
        self._partial_chunk = b""
        self._chunk_count = 0

    def seal(self, data: bytes, *, is_last: bool = False) -> bytes:
        """Encrypt more content, and return the next bytes of the stored object.

        An incomplete chunk is held back until more data arrives, or until `is_last` ends the object.
        """
        data = self._partial_chunk + data
        end = len(data) - len(data) % CHUNK_BYTES
        self._partial_chunk = data[end:]

        sealed = io.BytesIO()  # Joining a list of chunks would need twice the memory.
        sealed.writelines(self._seal_chunk(data[at : at + CHUNK_BYTES]) for at in range(0, end, CHUNK_BYTES))
        if is_last:
            sealed.write(self._seal_chunk(self._partial_chunk))
        return sealed.getvalue()

    def _seal_chunk(self, chunk: bytes) -> bytes:
        """Encrypt the next chunk. The first one is preceded by the object's header."""
        sealed = self._cipher.encrypt(_nonce(self._chunk_count, len(chunk) < CHUNK_BYTES), chunk, None)
        self._chunk_count += 1
        return self._header + sealed if self._chunk_count == 1 else sealed


class _SealedUpload:
    """An `Upload` that encrypts what it passes on to another, and decrypts what `verify` reads back."""

    def __init__(self, upload: Upload, sealer: _Sealer, reader: Callable[[ReadableFile], ReadableFile]):
        self._upload = upload
        self._sealer = sealer
        self._reader = reader

    def write(self, data: bytes) -> None:
        if sealed := self._sealer.seal(data):
            self._upload.write(sealed)

    def commit(self, verify: Callable[[ReadableFile], None]) -> None:
        self._upload.write(self._sealer.seal(b"", is_last=True))
        self._upload.commit(lambda stored: verify(self._reader(stored)))

    def abort(self) -> None:
        self._upload.abort()


class _Decrypted:
    """Reads the content of a stored object. A read raises Corrupt if one of its chunks is not authentic."""

    def __init__(self, stored: ReadableFile, data_key: bytes, identity: str, path: str) -> None:
        self._stored = stored
        self._data_key = data_key
        self._identity = identity
        self._path = path
        self._last_chunk, self._last_sealed_bytes = divmod(stored.size() - _HEADER_BYTES, _SEALED_BYTES)
        # The cipher depends on the header, so it is None until the first read.
        self._cipher: AESGCM | None = None
        # Recently decrypted chunks, by number.
        self._cache: dict[int, bytes] = {}

    def size(self) -> int:
        if self._last_chunk < 0 or self._last_sealed_bytes < _TAG_BYTES:
            raise self._corrupt()
        return self._last_chunk * CHUNK_BYTES + self._last_sealed_bytes - _TAG_BYTES

    def pread(self, length: int, offset: int) -> bytes:
        """Read a range. One that reaches the end includes the last chunk, which authenticates the length."""
        end = min(offset + length, self.size())
        first = min(offset, end) // CHUNK_BYTES
        last = self._last_chunk if end == self.size() else max(first, (end - 1) // CHUNK_BYTES)

        # The first request must start at the header. It covers the whole range if that starts there too.
        if self._cipher is None:
            self._fetch(0, _FIRST_READ_CHUNKS - 1 if first else max(last, _FIRST_READ_CHUNKS - 1))
        chunks = []
        for number in range(first, last + 1):
            if number not in self._cache:
                self._fetch(number, last)
            chunks.append(self._cache[number])
        if len(self._cache) > _FIRST_READ_CHUNKS:  # Keep only the chunk in which the next read may start.
            self._cache = {last: chunks[-1]}

        # Trim the outer chunks to the range.
        chunks[-1] = chunks[-1][: end - last * CHUNK_BYTES]  # A slice of the result would copy all of it.
        chunks[0] = chunks[0][offset - first * CHUNK_BYTES :]
        return b"".join(chunks)

    def close(self) -> None:
        self._stored.close()

    def _fetch(self, first: int, last: int) -> None:
        """Read the chunks `first` to `last`, inclusive, and replace the cache by their clear text.

        The first call also reads the header, so it must start at chunk 0.
        """
        last = min(last, self._last_chunk)
        begin = 0 if self._cipher is None else _HEADER_BYTES + first * _SEALED_BYTES
        data = memoryview(self._stored.pread(_HEADER_BYTES + (last + 1) * _SEALED_BYTES - begin, begin))
        if self._cipher is None:
            self._cipher = _cipher(self._data_key, bytes(data[:_HEADER_BYTES]), self._identity)
            data = data[_HEADER_BYTES:]

        self._cache = {}
        for number in range(first, last + 1):
            sealed = bytes(data[(number - first) * _SEALED_BYTES :][:_SEALED_BYTES])
            try:
                self._cache[number] = self._cipher.decrypt(
                    _nonce(number, number == self._last_chunk), sealed, None
                )
            except InvalidTag:
                raise self._corrupt() from None

    def _corrupt(self) -> Corrupt:
        return Corrupt(
            f"{self._path} fails authentication: it was changed, truncated or stored under another name",
            remedy="restore it from another copy, or take a new backup",
            detail={"path": self._path},
        )


class _Decompressed:
    """Reads the content of an lz4 frame.

    The size and the start of the content come from the first chunks. Other reads decompress the whole frame.
    """

    def __init__(self, file: _Decrypted) -> None:
        self._file = file
        self._size: int | None = None
        # The start of the content, or all of it once a read has needed more.
        self._data = b""

    def size(self) -> int:
        if self._size is None:
            first = self._file.pread(2 * CHUNK_BYTES, 0)
            self._size = int(lz4.frame.get_frame_info(first)["content_size"])
            self._data = lz4.frame.LZ4FrameDecompressor().decompress(first, CHUNK_BYTES)
        return self._size

    def pread(self, length: int, offset: int) -> bytes:
        if min(offset + length, self.size()) > len(self._data):
            # Many threads may read the ends of log segments at once, so such a read keeps nothing in memory.
            if offset and offset + length >= self.size():
                return self._decompress(offset)
            self._data = self._decompress(0)
        return self._data[offset : offset + length]

    def _decompress(self, skipped: int) -> bytes:
        """Return the content after the first `skipped` bytes."""
        decompressor, plain = lz4.frame.LZ4FrameDecompressor(), io.BytesIO()
        # Work in pieces to limit the memory, because downloading and decrypting make copies.
        for offset in range(0, self._file.size(), _PIECE_BYTES):
            for piece in _unpack(decompressor, self._file.pread(_PIECE_BYTES, offset)):
                plain.write(piece[skipped:])
                skipped = max(0, skipped - len(piece))
        assert decompressor.eof, "an authenticated file is complete"
        return plain.getvalue()

    def close(self) -> None:
        self._file.close()


def _unpack(decompressor: lz4.frame.LZ4FrameDecompressor, packed: bytes) -> Iterator[bytes]:
    """Decompress in small steps, because the decompressor copies both its input and its output."""
    for offset in range(0, len(packed), CHUNK_BYTES):
        yield decompressor.decompress(packed[offset : offset + CHUNK_BYTES], _UNPACKED_BYTES_MAX)
        while not (decompressor.eof or decompressor.needs_input):
            yield decompressor.decompress(b"", _UNPACKED_BYTES_MAX)


class _Bytes:
    """A `ReadableFile` over bytes in memory."""

    def __init__(self, data: bytes) -> None:
        self._data = data

    def size(self) -> int:
        return len(self._data)

    def pread(self, length: int, offset: int) -> bytes:
        return self._data[offset : offset + length]

    def close(self) -> None:
        """Nothing is open."""
