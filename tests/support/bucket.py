"""An S3 server that serves a directory, delays each request, and counts requests and bytes.

Tests and benchmarks start it with `serving`, to measure what an operation costs on an object store. Moto
(remotes.py) is too slow for thousands of objects. This server has no multipart uploads, so a backup must have
small table files.
"""

from __future__ import annotations

import bisect
import contextlib
import os
import re
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from itertools import islice
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlsplit

from tests.support.remotes import BUCKET, Store

LOCATION = f"s3://{BUCKET}"
_PAGE = 1000
_PACKET_BYTES = 64 * 1024


class Bucket(ThreadingHTTPServer):
    """The server, with the faults that a test can set and the counters that it can read.

    Attributes:
        cold: The keys that are in the storage class `cold_class`, and cannot be downloaded.
        bytes_per_s: The bandwidth of the link that all response bodies share, or 0 for no limit.
        downloads: The number of GET requests for each key.
        pages: How many of the `requests` were listings.
        peak: The most requests that were `open` at once.
        sent_bytes: The size of all response bodies.
        table_bytes: The size of the response bodies for table files.
    """

    daemon_threads, request_queue_size = True, 64

    def __init__(self, root: Path, latency_s: float) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.root, self.latency_s = root, latency_s
        self.environ = Store(self.server_port).environ

        self.cold: set[str] = set()
        self.cold_class = "GLACIER"
        self.is_failing: Callable[[], bool] = lambda: False
        """Decides for each request whether it gets status 503."""
        self.lock = threading.Lock()
        self.downloads: Counter[str] = Counter()
        self.listed: Counter[str] = Counter()
        """How many listings have shown each key."""
        self.methods: Counter[str] = Counter()
        """The requests by their HTTP method. A listing is a GET."""
        self.arrivals_s: list[float] = []
        """When each request arrived, by `time.monotonic`."""
        self.requests = self.pages = self.open = self.peak = self.sent_bytes = self.table_bytes = 0
        self.bytes_per_s = self._link_free_s = 0.0

        # By directory: its modification time, and its sorted keys at that time.
        self._listed: dict[str, tuple[int, list[str]]] = {}

    def reset(self) -> None:
        """Reset the counters, and keep the objects and the faults."""
        self.downloads.clear()
        self.listed.clear()
        self.methods.clear()
        self.arrivals_s.clear()
        self.requests = self.pages = self.peak = self.sent_bytes = self.table_bytes = 0

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore connection errors, because a client that is killed resets its connections."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)

    def wait_for_link(self, size: int) -> None:
        """Count these bytes, and wait until the link has carried them."""
        with self.lock:
            self.sent_bytes += size
            if not self.bytes_per_s:
                return
            self._link_free_s = due_s = max(self._link_free_s, time.monotonic()) + size / self.bytes_per_s
        time.sleep(max(0.0, due_s - time.monotonic()))

    def listing(self, query: dict[str, str]) -> bytes:
        """Return the response to ListObjectsV2: one page of keys, as XML."""
        prefix, limit = query.get("prefix", ""), min(_PAGE, int(query.get("max-keys", _PAGE)))
        after = query.get("continuation-token") or query.get("start-after", "")
        matching = self._matching(prefix, after, is_recursive="delimiter" not in query)

        # One more key than fits shows whether another page follows.
        keys = list(islice((key for key in matching if key > after), limit + 1))
        self.listed.update(keys[:limit])

        parts = [self._describe(key) for key in keys[:limit]]
        parts.append(
            f"<KeyCount>{len(parts)}</KeyCount><IsTruncated>{str(len(keys) > limit).lower()}</IsTruncated>"
        )
        if len(keys) > limit:
            parts.append(f"<NextContinuationToken>{keys[limit - 1]}</NextContinuationToken>")
        return f"<ListBucketResult>{''.join(parts)}</ListBucketResult>".encode()

    def _matching(self, prefix: str, after: str, *, is_recursive: bool) -> Iterator[str]:
        """Yield the keys with this prefix in order.

        They begin one key before `after`, because that may be the directory which contains it.
        """
        keys = self._keys(prefix[: prefix.rfind("/") + 1])
        for key in keys[max(0, bisect.bisect(keys, after) - 1) :]:
            if key.startswith(prefix):
                yield from (
                    self._matching(key, after, is_recursive=True)
                    if is_recursive and key[-1] == "/"
                    else [key]
                )

    def _keys(self, directory: str) -> list[str]:
        """Return the sorted keys directly in a directory. Those of subdirectories end with a slash."""
        path = self.root / directory
        if not path.is_dir():
            return []

        # File times are coarse, so the cache is not trusted within a second of a change.
        changed_ns = path.stat().st_mtime_ns
        if self._listed.get(directory, (0,))[0] != changed_ns or time.time_ns() - changed_ns < 10**9:
            names = (entry.name + "/" * entry.is_dir() for entry in os.scandir(path))
            self._listed[directory] = changed_ns, sorted(directory + name for name in names)
        return self._listed[directory][1]

    def _describe(self, key: str) -> str:
        """Return the XML element for one key of a listing."""
        if key.endswith("/"):
            return f"<CommonPrefixes><Prefix>{key}</Prefix></CommonPrefixes>"
        stat = os.stat(f"{self.root}/{key}")
        tier = self.cold_class if key in self.cold else "STANDARD"
        modified = time.strftime("%Y-%m-%dT%H:%M:%S.000Z", time.gmtime(stat.st_mtime))
        return (
            f"<Contents><Key>{key}</Key><LastModified>{modified}</LastModified><ETag>{_tag(stat)}</ETag>"
            f"<Size>{stat.st_size}</Size><StorageClass>{tier}</StorageClass></Contents>"
        )


class _Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True
    server: Bucket

    def log_message(self, format: str, *args: object) -> None:
        """Log nothing."""

    def _handle(self) -> None:
        """Delay, count and execute one request, and send its response at the speed of the link."""
        bucket, url = self.server, urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))

        with bucket.lock:
            bucket.requests, bucket.open = bucket.requests + 1, bucket.open + 1
            bucket.arrivals_s.append(time.monotonic())
            bucket.peak = max(bucket.peak, bucket.open)
        time.sleep(bucket.latency_s)

        with bucket.lock:
            bucket.open -= 1
            bucket.methods[self.command] += 1
            key = unquote(url.path).removeprefix(f"/{BUCKET}").lstrip("/")
            status, headers, data = self._respond(
                key, dict(parse_qsl(url.query, keep_blank_values=True)), body
            )
            if key.endswith(".table"):
                bucket.table_bytes += len(data)

        self.send_response(status)
        for name, value in {"Content-Length": str(len(data)), **headers}.items():
            self.send_header(name, value)
        self.end_headers()
        for offset in range(0, len(data) if self.command != "HEAD" else 0, _PACKET_BYTES):
            packet = data[offset : offset + _PACKET_BYTES]
            bucket.wait_for_link(len(packet))
            self.wfile.write(packet)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = _handle

    def _respond(self, key: str, query: dict[str, str], body: bytes) -> tuple[int, dict[str, str], bytes]:
        """Execute a request, and return the status, the headers and the body. The caller holds the lock."""
        bucket, path = self.server, self.server.root / key
        if bucket.is_failing():
            return _error(503, "SlowDown")

        # Requests to the bucket: list multipart uploads, delete several objects, or list objects.
        if "uploads" in query:
            return 200, {}, b"<ListMultipartUploadsResult/>"
        if "delete" in query:
            deleted = ""
            for name in re.findall("<Key>(.*?)</Key>", body.decode()):
                (bucket.root / name).unlink(missing_ok=True)
                deleted += f"<Deleted><Key>{name}</Key></Deleted>"
            return 200, {}, f"<DeleteResult>{deleted}</DeleteResult>".encode()
        if not key:
            bucket.pages += 1
            return 200, {}, bucket.listing(query)

        # Changes to one object.
        if self.command == "DELETE":
            path.unlink(missing_ok=True)
            return 204, {}, b""
        if self.command == "PUT":
            if "If-None-Match" in self.headers and path.exists():
                return _error(412, "PreconditionFailed")
            if "If-Match" in self.headers and not path.exists():
                return _error(404, "NoSuchKey")
            if "If-Match" in self.headers and self.headers["If-Match"] != _tag(path.stat()):
                return _error(412, "PreconditionFailed")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(body)
            return 200, {"ETag": _tag(path.stat())}, b""

        # Reads of one object: HEAD or GET.
        if not path.is_file():
            return _error(404, "NoSuchKey")
        headers = {"ETag": _tag(path.stat()), "Last-Modified": self.date_time_string(path.stat().st_mtime)}
        if self.command == "HEAD":
            cold = {"x-amz-storage-class": bucket.cold_class}
            if bucket.cold_class == "INTELLIGENT_TIERING":
                cold["x-amz-archive-status"] = "ARCHIVE_ACCESS"
            headers["Content-Length"] = str(path.stat().st_size)
            return 200, headers | (cold if key in bucket.cold else {}), b""

        bucket.downloads[key] += 1
        if key in bucket.cold:
            return _error(403, "InvalidObjectState")
        if "Range" not in self.headers:
            return 200, headers, path.read_bytes()
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        with path.open("rb") as file:
            return 206, headers, os.pread(file.fileno(), last + 1 - first, first)


def _tag(stat: os.stat_result) -> str:
    """Return an ETag made of a file's modification time and size."""
    return f'"{stat.st_mtime_ns:016x}{stat.st_size:016x}"'


def _error(status: int, code: str) -> tuple[int, dict[str, str], bytes]:
    return status, {}, f"<Error><Code>{code}</Code></Error>".encode()


@contextlib.contextmanager
def serving(root: Path, latency_s: float = 0.0) -> Iterator[Bucket]:
    """Serve `root` as the bucket at LOCATION for the duration of the block."""
    with Bucket(root, latency_s) as bucket:
        threading.Thread(target=bucket.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield bucket
        finally:
            bucket.shutdown()
