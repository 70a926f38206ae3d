"""Types of the fields in a configuration, and the base class of its sections."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Any, Literal

from pydantic import AfterValidator, BaseModel, BeforeValidator, ConfigDict, Field, StrictFloat, ValidationInfo

from ...base.support.durations import parse_duration
from ..gates import Gate

MAX_DURATION_S = 250 * 365 * 86_400  # in nanoseconds this still fits in 64 bits


def _whole_number(value: object) -> object:
    if type(value) is not int:  # a Literal would accept true as 1
        raise ValueError("write 1 or 3")
    return value


def _absolute(path: Path, info: ValidationInfo) -> Path:
    """Return the absolute path; a relative one starts at the folder of the file, or else at the working directory."""
    folder: Path = (info.context or {}).get("folder", Path())
    return (folder / path.expanduser()).absolute()


Duration = Annotated[StrictFloat, BeforeValidator(parse_duration), Field(ge=0, le=MAX_DURATION_S, allow_inf_nan=False)]
"""Seconds."""

Replicas = Annotated[Literal[1, 3], BeforeValidator(_whole_number)]
Seconds = Annotated[StrictFloat, Field(allow_inf_nan=False)]
FullPath = Annotated[Path, AfterValidator(_absolute)]


def is_stored(info: ValidationInfo) -> bool:
    """Return whether a configuration is one that a cluster has kept, perhaps under an earlier release, and no file."""
    return bool((info.context or {}).get("is_stored"))


class Section(BaseModel):
    """A part of the configuration: it can't be changed, and unknown keys are errors."""

    model_config = ConfigDict(extra="forbid", frozen=True, validate_default=True)


def added_key(*, default: Any, **more: Any) -> Any:
    """Return the `Field` of a key that is left out of the stored configuration while it has its default.

    A key stays so when its gate goes: processes of two releases compare the texts of their configurations.
    """
    return Field(default=default, exclude_if=lambda value: value == default, **more)


def gated_key(gate: Gate, *, default: Any, **more: Any) -> Any:
    """Return an `added_key` that an earlier release does not know. Its default must mean what that release does."""
    field = added_key(default=default, **more)
    field.metadata.append(gate)
    return field


def closed_keys(value: object, cluster_version: int, prefix: str = "") -> Iterator[str]:
    """Yield the dotted keys that are set in a section, or in sections by name, although their gates are closed."""
    if isinstance(value, dict):
        for name, inner in value.items():
            yield from closed_keys(inner, cluster_version, f"{prefix}{name}.")
    elif isinstance(value, Section):
        for name, field in type(value).model_fields.items():
            inner = getattr(value, name)
            if all(gate.is_open(cluster_version) for gate in field.metadata if isinstance(gate, Gate)):
                yield from closed_keys(inner, cluster_version, f"{prefix}{name}.")
            elif inner != field.default:
                yield prefix + name
