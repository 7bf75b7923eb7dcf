"""A guarded logger makes the same records as a standard one, and contains the errors of the logging."""

import ast
import logging
import threading
from pathlib import Path

import pytest

import neumann
from neumann.env import loggers
from neumann.env.loggers import StoreThread, _print_failure, get_logger

NAME = "neumann.guarded"


@pytest.fixture
def fail_with(monkeypatch):
    """A function that makes a filter of the logger NAME raise the given error."""
    monkeypatch.setattr(loggers, "_print_failure", _print_failure)  # This undoes `strict_logging`.

    def install(error):
        def failing(record):
            raise error

        monkeypatch.setattr(logging.getLogger(NAME), "filters", [failing])

    return install


@pytest.mark.parametrize("thread_type", [threading.Thread, StoreThread])
def test_a_record_keeps_its_logger_level_and_origin(caplog, thread_type):
    def write_records(log):
        log.warning("%d rows", 3)
        log.log(logging.ERROR, "100%")
        try:
            raise KeyError
        except KeyError:
            log.exception("failed")

    for log in (logging.getLogger(NAME), get_logger(NAME)):
        thread = thread_type(target=write_records, args=(log,), name="writer")
        thread.start()
        thread.join()

    described = [
        (
            record.name,
            record.levelno,
            record.pathname,
            record.lineno,
            record.threadName,
            record.getMessage(),
            not record.exc_info,
        )
        for record in caplog.records
    ]
    assert len(described) == 6
    assert described[:3] == described[3:]


@pytest.mark.parametrize("error", [AttributeError("no request id"), SystemExit("no request id")])
def test_an_error_in_a_thread_is_printed_with_the_message(fail_with, capsys, error):
    fail_with(error)
    results = []
    thread = threading.Thread(target=lambda: results.append(get_logger(NAME).error("%d rows", 3)))

    thread.start()
    thread.join()

    printed = capsys.readouterr().err
    assert results == [None]
    assert "no request id" in printed
    assert "3 rows" in printed


def test_ctrl_c_still_reaches_the_main_thread(fail_with):
    fail_with(KeyboardInterrupt())

    with pytest.raises(KeyboardInterrupt):
        get_logger(NAME).error("interrupted")


@pytest.mark.integration
def test_the_library_has_no_unguarded_logger():
    package = Path(neumann.__file__).parent
    users = {
        str(path.relative_to(package))
        for path in package.rglob("*.py")
        if "getLogger" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Attribute) and node.attr == "getLogger"
    }

    # The commands and the worker own their processes, and s3_secrets.py only filters botocore's loggers.
    others = {user for user in users if not user.startswith("cli/")}
    assert others == {"env/loggers.py", "env/worker.py", "backends/s3_secrets.py"}
