"""Files in an object store, `s3://bucket/key`, through botocore (extra `s3`).

A directory is a common beginning of keys. It exists as long as something is in it, or if somebody made it in
a console, which stores an empty object with the directory's name and a slash. An object is written whole or
not at all, and is durable when the put returns.

Whatever works for the `aws` command works here, because botocore is a part of it: its variables, its files
with their profiles, and the role of a machine. AWS_REGION is read too. Each put has a checksum.

A put must not replace an object that somebody else wrote meanwhile, so it has a condition. If the store has
no conditional puts (501), this looks at the object first and says so once: two writers at the same moment
could then replace each other's object.
"""

from __future__ import annotations

import base64
import errno
import hashlib
import logging
import os
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import datetime
from typing import Any, NamedTuple

from neumann.backends.remote import SCHEME, RemoteFile
from neumann.env.doors import FileStat
from neumann.env.files import no_file
from neumann.errors import ConfigError, NeumannError, NotFound, Unavailable

_TRIES = 4
_TIMEOUT_S, _DIAL_TIMEOUT_S = 60, 10
_CONNECTIONS_MAX = 32
_NOT_FOUND = frozenset({"404", "NoSuchKey", "NotFound"})
_REPLACED = frozenset({"412", "PreconditionFailed", "409", "ConditionalRequestConflict"})
_NO_CONDITIONS = frozenset({"501", "NotImplemented"})
_MACHINE_VENDORS = ("/sys/class/dmi/id/sys_vendor", "/sys/hypervisor/uuid")

_log = logging.getLogger("neumann.s3")


class Stored(NamedTuple):
    """An object's bytes, and its tag, with which `replace` recognises it."""

    data: bytes
    tag: str


class ObjectFiles:
    """See doors.Files. One instance serves all buckets and threads."""

    def __init__(self) -> None:
        self._errors, self._client = _connect()
        self._listed: dict[str, int] = {}
        self._has_conditions = True

    # --- reading ---------------------------------------------------------------------------------

    def open(self, path: str) -> RemoteFile[ObjectFiles]:
        size = self._listed.get(path)
        if size is None:
            found = self.stat(path)
            if found.is_directory:
                raise no_file(path, found.kind)
            size = found.size_bytes
        return RemoteFile(self, path, size)

    def exists(self, path: str) -> bool:
        try:
            self.stat(path)
        except FileNotFoundError:
            return False
        return True

    def stat(self, path: str) -> FileStat:
        if (size := self._listed.get(path)) is not None:
            return FileStat(size, 1, 0, "file", 0)
        key = _split(path)[1]
        if key:
            try:
                return FileStat(self._ask("head_object", path)["ContentLength"], 1, 0, "file", 0)
            except FileNotFoundError:
                pass
        if key and not any(map(_has_content, self._pages(path))):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
        return FileStat(0, 1, 0, "directory", 0)

    def list(self, path: str) -> list[str]:
        names: set[str] = set()
        for page in self._pages(path):
            before = len(page["Prefix"])
            names |= {found["Prefix"][before:-1] for found in page.get("CommonPrefixes", ())}
            sizes = {found["Key"][before:]: found["Size"] for found in page.get("Contents", ())}
            self._listed.update({f"{path}/{name}": size for name, size in sizes.items()})
            names |= sizes.keys()
        return sorted(names - {""})  # the directory itself, made in a console

    def check_bucket(self, path: str) -> None:
        """NotFound if the bucket of this path does not exist. One request, however much is in it."""
        next(self._pages(path, MaxKeys=1))

    def _pages(self, path: str, **more: object) -> Iterator[dict[str, Any]]:
        bucket, key = _split(path)
        begin = f"{key}/" if key else ""
        while True:
            with self._failures(path):
                page = self._client.list_objects_v2(Bucket=bucket, Prefix=begin, Delimiter="/", **more)
            yield {**page, "Prefix": begin}
            if not page.get("IsTruncated"):
                return
            more = {"ContinuationToken": page["NextContinuationToken"]}

    def read_link(self, path: str) -> str:
        raise OSError(errno.EINVAL, "an object is no link", path)

    def read(self, path: str, length: int, offset: int) -> bytes:
        """The part of the object at `offset`. It must lie inside the object."""
        return self._get(path, Range=f"bytes={offset}-{offset + length - 1}").data

    def get(self, path: str) -> Stored:
        """The whole object."""
        return self._get(path)

    def _get(self, path: str, **part: str) -> Stored:
        """botocore repeats a request, but not if the connection ends within the answer."""
        errors = self._errors
        for further in reversed(range(_TRIES)):
            found = self._ask("get_object", path, **part)
            try:
                return Stored(found["Body"].read(), found.get("ETag", ""))
            except (errors.HTTPClientError, errors.IncompleteReadError) as error:
                if not further:
                    raise _failed(path, error) from error
        raise AssertionError("unreachable")

    # --- writing ---------------------------------------------------------------------------------

    def create(self, path: str, data: bytes) -> None:
        """Write a new object; FileExistsError if there is one."""
        if self._put_if(path, data, IfNoneMatch="*"):
            return
        if self.exists(path):
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)
        self.put(path, data)

    def replace(self, path: str, data: bytes, tag: str) -> None:
        """Replace the object that has this tag; FileExistsError if another one has taken its place."""
        if self._put_if(path, data, IfMatch=tag):
            return
        if self._ask("head_object", path).get("ETag") != tag:
            raise FileExistsError(errno.EEXIST, "was replaced meanwhile", path)
        self.put(path, data)

    def _put_if(self, path: str, data: bytes, **condition: str) -> bool:
        """Write the object if the condition holds, else FileExistsError. False if the store has no
        conditions, and nothing was written."""
        if self._has_conditions:
            try:
                self.put(path, data, **condition)
                return True
            except NotImplementedError:
                self._has_conditions = False
                _log.warning(
                    "%s has no conditional puts: let only one program write there", SCHEME + _split(path)[0]
                )
        return False

    def put(self, path: str, data: bytes, **condition: str) -> None:
        """Write the object, whatever is there. A bucket with Object Lock refuses a put without a checksum."""
        self._listed.clear()
        self._ask("put_object", path, Body=data, ContentMD5=_md5(data), **condition)

    def upload(self, path: str) -> Upload:
        """Begin an object that is too large for one put."""
        return Upload(self, path, self._ask("create_multipart_upload", path)["UploadId"])

    def unfinished(self, path: str) -> Iterator[tuple[Upload, int]]:
        """Uploads below `path` that nobody has finished yet, and when each began (ns since 1970)."""
        bucket, key = _split(path)
        with self._failures(path):
            found = self._client.list_multipart_uploads(Bucket=bucket, Prefix=f"{key}/" if key else "")
        for one in found.get("Uploads", ()):
            yield Upload(self, f"{SCHEME}{bucket}/{one['Key']}", one["UploadId"]), _ns(one["Initiated"])

    def delete(self, path: str) -> None:
        """Remove the object, if it is there."""
        self._listed.clear()
        self._ask("delete_object", path)

    # --- the store -------------------------------------------------------------------------------

    def _ask(self, operation: str, path: str, **options: object) -> dict[str, Any]:
        bucket, key = _split(path)
        with self._failures(path):
            found: dict[str, Any] = getattr(self._client, operation)(Bucket=bucket, Key=key, **options)
            return found

    @contextmanager
    def _failures(self, path: str) -> Iterator[None]:
        """Turn botocore's errors into ours. botocore has already repeated what may pass."""
        try:
            yield
        except self._errors.ClientError as error:
            code = str(error.response.get("Error", {}).get("Code"))
            if code in _NOT_FOUND:
                raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path) from error
            if code in _REPLACED:
                raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path) from error
            if code in _NO_CONDITIONS:
                raise NotImplementedError(path) from error
            if code == "NoSuchBucket":
                bucket = SCHEME + _split(path)[0]
                raise NotFound(
                    f"{bucket} does not exist", remedy="check its name and the endpoint"
                ) from error
            raise _failed(path, error) from error
        except (self._errors.NoCredentialsError, self._errors.CredentialRetrievalError) as error:
            raise _no_credentials(error) from error
        except self._errors.BotoCoreError as error:
            raise _failed(path, error) from error


class Upload:
    """An object that is sent in parts. Nobody sees it before `finish`."""

    def __init__(self, objects: ObjectFiles, path: str, upload_id: str) -> None:
        self._objects = objects
        self._path = path
        self._id = upload_id
        self._parts: list[dict[str, Any]] = []

    def append(self, data: bytes) -> None:
        """Send the next part: at least 5 MiB, unless it is the last one."""
        number = len(self._parts) + 1
        sent = self._ask("upload_part", Body=data, ContentMD5=_md5(data), PartNumber=number)
        self._parts.append({"PartNumber": number, "ETag": sent["ETag"]})

    def finish(self) -> None:
        """Make it an object, and replace any other with that name."""
        self._ask("complete_multipart_upload", MultipartUpload={"Parts": self._parts})

    def abort(self) -> None:
        """Forget it, and what was sent."""
        self._ask("abort_multipart_upload")

    def _ask(self, operation: str, **options: object) -> dict[str, Any]:
        self._objects._listed.clear()
        return self._objects._ask(operation, self._path, UploadId=self._id, **options)


def _md5(data: bytes) -> str:
    return base64.b64encode(hashlib.md5(data, usedforsecurity=False).digest()).decode()


def _ns(time: datetime) -> int:
    return int(time.timestamp()) * 1_000_000_000


def _connect() -> tuple[Any, Any]:
    """botocore's errors, and a client with the settings of the `aws` command."""
    try:
        from botocore import exceptions
        from botocore.config import Config
        from botocore.session import Session
    except ModuleNotFoundError as error:
        raise NeumannError("botocore is not installed", remedy="pip install 'neumann[s3]'") from error
    config = Config(
        connect_timeout=_DIAL_TIMEOUT_S,
        read_timeout=_TIMEOUT_S,
        max_pool_connections=_CONNECTIONS_MAX,
        retries={"total_max_attempts": _TRIES, "mode": "standard"},
        request_checksum_calculation="when_required",  # `put` sends one that every store knows
        response_checksum_validation="when_required",
    )
    session = Session()
    try:
        if not _may_have_role():
            session.get_component("credential_provider").remove("iam-role")
        if session.get_credentials() is None:
            raise _no_credentials("none were found")
        return exceptions, session.create_client(
            "s3", region_name=os.environ.get("AWS_REGION") or None, config=config
        )
    except (exceptions.PartialCredentialsError, exceptions.CredentialRetrievalError) as error:
        raise _no_credentials(error) from error
    except (exceptions.BotoCoreError, ValueError) as error:
        raise ConfigError(
            f"the settings for S3 are wrong: {error}",
            remedy="check the AWS_ variables and ~/.aws/config; an endpoint looks like https://HOST:PORT",
        ) from error


def _may_have_role() -> bool:
    """Whether this may be a machine of Amazon, whose own service would know credentials. Elsewhere nothing
    answers there, and a missing credential would be reported late."""
    if "AWS_EC2_METADATA_SERVICE_ENDPOINT" in os.environ:
        return True
    for path in _MACHINE_VENDORS:
        try:
            with open(path, encoding="ascii", errors="replace") as file:
                if file.read().lower().startswith(("amazon", "ec2")):
                    return True
        except OSError:
            continue
    return False


def _no_credentials(error: object) -> ConfigError:
    return ConfigError(
        f"no credentials for S3: {error}",
        remedy="set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE",
    )


def _failed(path: str, error: Exception) -> Unavailable:
    text = " ".join(str(error).split())[:500]
    return Unavailable(
        f"{path}: the object store failed: {text}",
        remedy="check the AWS_ variables of the environment; try again",
    )


def _has_content(page: dict[str, Any]) -> bool:
    return bool(page.get("Contents") or page.get("CommonPrefixes"))


def _split(path: str) -> tuple[str, str]:
    """(bucket, key); the key has no slash at its ends."""
    bucket, _, key = path.removeprefix(SCHEME).partition("/")
    return bucket, key.strip("/")
