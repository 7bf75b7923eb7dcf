"""The S3 backend follows changing credentials, never shows them, and copes with stores unlike Amazon's.

`store` is a scripted S3 server (scripted_s3.py) whose object wal/a contains OLD. `store.reset(fault)` calls
`fault(number, request)` for each request, and a true result replaces the response.
"""

import json
import logging
import re
import shlex
import traceback
from datetime import UTC, datetime, timedelta

import pytest

from neumann.backends import s3, s3_client
from neumann.backends.s3 import S3Backend
from neumann.backup.data_directory.adopt import empty_base
from neumann.errors import AccessDenied, ColdObject, NeumannError, Unavailable
from neumann.node.protection import log_files
from tests.backends.quirks import LOCATION
from tests.backends.scripted_s3 import OLD, error, tag, xml
from tests.support.environment import environment

pytestmark = pytest.mark.integration


@pytest.fixture
def aws_config(store, tmp_path):
    """The path of an AWS configuration file, which is the only source of credentials."""
    files = {"AWS_CONFIG_FILE": f"{tmp_path}/config", "AWS_SHARED_CREDENTIALS_FILE": f"{tmp_path}/none"}
    with environment(files | {"AWS_ACCESS_KEY_ID": "", "AWS_SECRET_ACCESS_KEY": ""}):
        yield tmp_path / "config"


def accept_only(store, key, reply=error(403, "InvalidAccessKeyId")):  # noqa: B008
    """Make the store send `reply` to each request that is signed with another access key."""
    store.reset(lambda _, request: f"Credential={key}/" not in request.headers["Authorization"] and reply)


def credentials_json(key, seconds=None):
    """Return the output of a `credential_process`: this key, which expires after `seconds` if given."""
    expiration = (
        {"Expiration": (datetime.now(UTC) + timedelta(seconds=seconds)).isoformat()} if seconds else {}
    )
    return json.dumps({"Version": 1, "AccessKeyId": key, "SecretAccessKey": "s", **expiration})


def test_a_key_in_a_file_is_rotated(store, aws_config):
    backend = S3Backend(LOCATION)
    for key in ("old", "newer"):
        aws_config.write_text(f"[default]\naws_access_key_id = {key}\naws_secret_access_key = s\n")
        accept_only(store, key)
        assert backend.read("wal/a").data == OLD

        aws_config.write_text("")
        with pytest.raises(Unavailable):
            backend.read("wal/a")


@pytest.mark.parametrize(
    "reply", [error(403, "AccessDenied"), error(400, "ExpiredToken")], ids=["denied", "expired"]
)
def test_a_rejected_key_is_fetched_again(store, aws_config, tmp_path, monkeypatch, reply):
    monkeypatch.setattr(s3_client, "_RECONNECT_S", 0)
    aws_config.write_text(f"[default]\ncredential_process = cat {tmp_path}/session\n")
    (tmp_path / "session").write_text(credentials_json("old"))
    accept_only(store, "new", reply)

    backend = S3Backend(LOCATION)
    with pytest.raises(Unavailable):
        backend.read("wal/a")

    (tmp_path / "session").write_text(credentials_json("new"))
    assert backend.read("wal/a").data == OLD


@pytest.mark.parametrize(
    "fault",
    [f"echo '{credentials_json('k', -5)}'", "echo not JSON", "exit 1", None],
    ids=["expired key", "not JSON", "fails", "missing program"],
)
def test_a_failing_credential_process_is_an_outage(aws_config, program_dir, caplog, monkeypatch, fault):
    monkeypatch.setattr(s3_client, "_RECONNECT_S", 0)
    program = program_dir / "program"
    backend = S3Backend(LOCATION)
    aws_config.write_text(f"[default]\ncredential_process = {shlex.quote(str(program))}\n")

    for _ in range(2):
        program.write_text(f"#!/bin/sh\necho '{credentials_json('k', 300)}'")
        program.chmod(0o700)
        assert backend.read("wal/a").data == OLD

        if fault:
            program.write_text(f"#!/bin/sh\n{fault}")
        else:
            program.unlink()
        for _ in range(2):
            with pytest.raises(Unavailable):
                backend.read("wal/a")

    assert not any(record.exc_info for record in caplog.records)


@pytest.mark.parametrize(("key", "exists"), [("wal/a", True), ("wal/none", False)])
def test_a_first_head_learns_the_region_of_the_store(store, key, exists):
    """Bug: `repo-create` failed on Garage with "Bad Request", because the reply to a HEAD has no body."""
    _, _, body = xml("Error", "<Code>AuthorizationHeaderMalformed</Code><Region>attic</Region>")
    store.reset(lambda _, request: "/attic/s3/" not in request.headers["Authorization"] and (400, {}, body))

    assert S3Backend(LOCATION).exists(key) == exists


@pytest.mark.parametrize(("methods", "cause"), [(["HEAD"], "400"), (["HEAD", "GET"], "ExpiredToken")])
def test_a_bad_request_is_never_a_missing_object(store, methods, cause):
    store.reset(lambda _, request: request.command in methods and error(400, "ExpiredToken"))

    with pytest.raises(Unavailable, match=cause):
        S3Backend(LOCATION).exists("wal/a")


SECRET = "never/to+be/shown"
ASSUME_ROLE_CONFIG = (
    "[default]\nrole_arn = arn:aws:iam::123456789012:role/backup\nsource_profile = own\n"
    f"[profile own]\naws_access_key_id = own\naws_secret_access_key = s\naws_session_token = {SECRET}\n"
)


def echo_headers(request, status=403, code="AccessDenied"):
    """Return an error response that quotes the request's headers, including its credentials."""
    _, _, body = xml("Error", f"<Code>{code}</Code><Message>{request.headers}</Message>")
    return status, {}, body


@pytest.fixture
def failed_read(caplog, monkeypatch):
    """A function that expects a read to fail, and returns all that it shows: traceback, detail and log."""
    monkeypatch.setattr(s3, "_TRIES", 1)
    caplog.set_level(logging.DEBUG)

    def read():
        with pytest.raises(NeumannError) as raised:
            S3Backend(LOCATION).read("wal/a")
        return f"{traceback.format_exception(raised.value)} {raised.value.detail} {caplog.text}"

    return read


@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SESSION_TOKEN"])
@pytest.mark.parametrize("ending", ["", "\n"])
@pytest.mark.parametrize("reply", [(403, "AccessDenied"), (400, "InvalidToken")])
def test_a_malformed_or_echoed_credential_is_not_shown(store, failed_read, name, ending, reply):
    store.reset(lambda _, request: echo_headers(request, *reply))
    with environment({name: SECRET + ending}):
        assert SECRET not in failed_read()


@pytest.mark.parametrize(
    "settings",
    [ASSUME_ROLE_CONFIG, f"[default]\ncredential_process = sh -c 'echo {SECRET} >&2; exit 1'\n"],
    ids=["assumed role", "credential process"],
)
def test_a_failing_source_of_credentials_shows_none(store, aws_config, failed_read, settings):
    store.reset(lambda _, request: echo_headers(request))
    aws_config.write_text(settings)
    assert SECRET not in failed_read()


def test_an_assumed_role_uses_aws_region_and_its_token_is_not_shown(store, aws_config, failed_read):
    granted = xml(
        "AssumeRoleResponse",
        "<AssumeRoleResult><Credentials><AccessKeyId>role</AccessKeyId><SecretAccessKey>s</SecretAccessKey>"
        "<SessionToken>granted-token</SessionToken><Expiration>2099-01-01T00:00:00Z</Expiration>"
        "</Credentials></AssumeRoleResult>",
    )
    keys_and_regions = set()

    def grant_role_and_deny_the_rest(_, request):
        keys_and_regions.update(
            re.findall(r"Credential=(\w+)/\d+/([\w-]+)", request.headers["Authorization"])
        )
        return granted if request.command == "POST" else echo_headers(request)

    store.reset(grant_role_and_deny_the_rest)
    aws_config.write_text(ASSUME_ROLE_CONFIG)

    with environment({"AWS_REGION": "eu-central-1"}):
        assert "granted-token" not in failed_read()
    assert keys_and_regions == {("own", "eu-central-1"), ("role", "eu-central-1")}


@pytest.mark.parametrize("call", [S3Backend.read, S3Backend.stat])
def test_a_denial_has_the_reason_of_the_store(store, call):
    reason = "User: u is not authorized to perform: kms:Decrypt on resource: r"
    _, _, body = xml("Error", f"<Code>AccessDenied</Code><Message>{reason}</Message>")
    store.reset(lambda _, request: request.key and (403, {}, body))

    with pytest.raises(AccessDenied) as denied:
        call(S3Backend(LOCATION), "wal/a")
    assert reason in str(denied.value)
    assert denied.value.detail["permission"] == "kms:Decrypt"


@pytest.mark.parametrize("ignored", [(), ("If-None-Match",), ("If-Match",), ("If-None-Match", "If-Match")])
@pytest.mark.parametrize("checker", ["archive-check", "protect"])
def test_ignored_conditions_are_detected_and_replaced_by_checks(store, caplog, ignored, checker):
    def ignore_conditions(_, request):
        for name in ignored:
            del request.headers[name]
        if request.headers["If-Match"] not in (None, tag(store.objects.get(request.key, b""))):
            return error(412, "PreconditionFailed")

    store.reset(ignore_conditions)
    backend = S3Backend(LOCATION)
    history = empty_base("n1", "h1:7878", b"s" * 16, 1, b"c" * 16, 7, 4096).history

    # The check runs twice, but warns only once.
    for _ in range(2):
        if checker == "archive-check":
            backend.check_access()
        else:
            log_files.find_end(backend, history, 0)
    warnings = [message for message in caplog.messages if "conditional" in message]
    assert len(warnings) == (1 if ignored else 0)

    # Conflicting writes are refused in either case.
    old = backend.read("wal/a")
    backend.replace("wal/a", b"new", old)
    for write in (lambda: backend.create("wal/a", b"lost"), lambda: backend.replace("wal/a", b"lost", old)):
        with pytest.raises(FileExistsError):
            write()
    assert store.objects["wal/a"] == b"new"


@pytest.mark.parametrize("missing_start", ["works", "lists nothing", "lists everything", "lists by time"])
def test_a_start_that_does_not_exist_hides_nothing(store, caplog, missing_start):
    """Stores differ in what they list if `start-after` names a key that does not exist."""
    names = [f"{number:02}" for number in range(0, 20, 2)]

    def list_page(_, request):
        page_size = min(3, int(request.query["max-keys"]))
        keys = [f"wal/{name}" for name in names]
        if missing_start == "lists by time":
            keys.reverse()

        start = request.query.get("continuation-token") or request.query.get("start-after", "")
        if start in keys:
            keys = keys[keys.index(start) + 1 :]
        elif start and missing_start == "works":
            keys = [key for key in keys if key > start]
        elif start and missing_start == "lists nothing":
            keys = []

        token = (
            f"<NextContinuationToken>{keys[page_size - 1]}</NextContinuationToken>"
            if keys[page_size:]
            else ""
        )
        rows = (f"<Contents><Key>{key}</Key><Size>1</Size></Contents>" for key in keys[:page_size])
        return xml("ListBucketResult", f"<IsTruncated>{str(bool(token)).lower()}</IsTruncated>", token, *rows)

    store.reset(list_page)
    backend = S3Backend(LOCATION)
    for after in ("", "0", "04", "11", "19"):
        assert [*backend.list("wal", after=after, limit=2)] == [name for name in names if name > after][:2]
    assert len(caplog.records) == (0 if missing_start == "works" else 1)


def test_a_listing_that_never_ends_is_an_error(store):
    more = "<IsTruncated>true</IsTruncated><NextContinuationToken>1</NextContinuationToken>"
    store.reset(lambda *_: xml("ListBucketResult", more))
    with pytest.raises(Unavailable):
        S3Backend(LOCATION).list("wal")


def test_each_storage_class_gets_its_own_restore_request(store):
    """wal/a is in the archive tier of Intelligent-Tiering, whose restore request takes no number of days."""

    def all_objects_are_cold(_, request):
        if request.command == "GET":
            return error(403, "InvalidObjectState")
        tier = {"x-amz-archive-status": "ARCHIVE_ACCESS"} if request.key == "wal/a" else {}
        return 200, {"ETag": tag(OLD), **tier}, OLD

    store.reset(all_objects_are_cold)
    backend = S3Backend(LOCATION)
    for key in ("wal/a", "wal/b"):
        with pytest.raises(ColdObject):
            backend.read(key)

    keys_and_requests = re.findall(
        r"for key in (.*?);.*?--restore-request (.*?);", backend.cold_error(store.objects).remedy
    )
    assert keys_and_requests == [("wal/a", "'{}'"), ("wal/b", "Days=7")]


@pytest.mark.parametrize(
    "name", ["ShopBackups", "shop_backups", pytest.param("shop." * 20 + "eu", id="long")]
)
def test_a_bucket_may_have_a_name_that_amazon_no_longer_allows(store, backends, name):
    paths = []
    store.reset(lambda number, request: paths.append(request.path))

    backends.backend(f"s3://{name}/repo").create("file", b"data")

    assert set(paths) == {f"/{name}/repo/file"}
