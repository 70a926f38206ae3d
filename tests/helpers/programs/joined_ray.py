"""Run a program in an existing Ray instead of its own, since starting Ray takes longer than a small run.

python tests/helpers/programs/joined_ray.py DATA_DIR MODULE [ARGUMENT ...]      # DATA_DIR: of the running Ray
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path

from timetier.actors.runtime import local_ray

ROOT = Path(__file__).resolve().parents[3]


def main(running: Path, module: str, arguments: list[str]) -> None:
    """Run `python -m MODULE ARGUMENT ...`."""

    def join(data_dir: Path, **_: object) -> local_ray.LocalRay:
        (data_dir / "ray").symlink_to(running / "ray")  # also the program's own processes find it there
        found = local_ray.find_local_ray(data_dir)
        assert found is not None, f"no Ray is running in {running}"
        return found

    def leave(data_dir: Path, **_: object) -> bool:
        return True

    setattr(local_ray, "start_local_ray", join)  # noqa: B010
    setattr(local_ray, "stop_local_ray", leave)  # noqa: B010
    sys.path[0] = str(ROOT)
    sys.argv[1:] = arguments
    runpy.run_module(module, run_name="__main__", alter_sys=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]), sys.argv[2], sys.argv[3:])
