"""A `Config` as text for a helper process, which may run a later release than its node."""

from __future__ import annotations

import json
from dataclasses import asdict, fields

from neumann.config.keys import Config


def encode_config(config: Config) -> str:
    """Every key by its name. This is JSON, because MessagePack can't hold every integer."""
    return json.dumps(asdict(config))


def decode_config(text: str) -> Config:
    """A key that the sender lacks gets its default. A key that this release lacks is ignored."""
    sent, defaults = json.loads(text), Config()
    sections = {}
    for section in fields(Config):
        kind, values = type(getattr(defaults, section.name)), sent.get(section.name, {})
        sections[section.name] = kind(
            **{key.name: values[key.name] for key in fields(kind) if key.name in values}
        )
    return Config(**sections)
