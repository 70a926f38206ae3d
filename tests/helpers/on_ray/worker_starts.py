"""Chooses how a Ray of the tests starts its workers: by `forked_workers/`, or each from scratch, as for users."""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path

_FOLDER = str(Path(__file__).with_name("forked_workers"))


def with_forked_workers(variables: Mapping[str, str]) -> dict[str, str]:
    return {**variables, "PYTHONPATH": os.pathsep.join([_FOLDER, *_other_paths(variables)])}


def without_forked_workers(variables: Mapping[str, str]) -> dict[str, str]:
    return {**variables, "PYTHONPATH": os.pathsep.join(_other_paths(variables))}


def _other_paths(variables: Mapping[str, str]) -> list[str]:
    return [path for path in variables.get("PYTHONPATH", "").split(os.pathsep) if path not in ("", _FOLDER)]
