"""Tests that the files in deploy/, which an operator copies, agree with the product and the runbook."""

from pathlib import Path

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
