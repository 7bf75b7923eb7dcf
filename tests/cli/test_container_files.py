"""Messages fit a container: its secrets are mounted, and its root is read-only."""

from dataclasses import replace

import pytest

from neumann.cli.security import insecure_settings
from neumann.config import Config, SecurityConfig
from neumann.env.scratch import scratch_directory


@pytest.mark.parametrize(
    ("mode", "warning_count"),
    [
        pytest.param(0o440, 0, id="readable by the group"),
        pytest.param(0o400, 0, id="private"),
        pytest.param(0o444, 1, id="readable by all"),
        pytest.param(0o660, 1, id="writable by the group"),
    ],
)
def test_a_mounted_secret_needs_no_chmod(tmp_path, mode, warning_count):
    token = tmp_path / "token"
    token.write_text("0123456789abcdef\n")
    token.chmod(mode)
    config = replace(Config(), security=SecurityConfig(token_file=str(token)))

    assert len(insecure_settings(config)) == warning_count


def test_unusable_temporary_space_names_the_variable(tmp_path, monkeypatch):
    monkeypatch.setenv("TMPDIR", str(tmp_path / "missing"))

    with pytest.raises(OSError, match="TMPDIR") as raised, scratch_directory():
        pass
    assert raised.value.filename == str(tmp_path / "missing")
