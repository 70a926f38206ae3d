"""Compare this release's messages and stored formats with the records of all cluster versions.

    python -m tests.formats            print the differences; exit status 1 if there are any
    python -m tests.formats --record   write the record of the newest cluster version, if it has none

See docs/internals/changing-formats.md.
"""

from __future__ import annotations

import argparse
import gc
import sys
from collections.abc import Iterator
from pathlib import Path

from timetier.cluster.version import CLUSTER_VERSION, OLDEST_CLUSTER_VERSION

from .description import CALL, describe


def record_of(cluster_version: int) -> Path:
    return Path(__file__).with_name(f"cluster_version_{cluster_version}.txt")


def differences() -> Iterator[str]:
    for version in range(OLDEST_CLUSTER_VERSION, CLUSTER_VERSION + 1):
        if not record_of(version).exists():
            yield f"cluster version {version} has no record: run `python -m tests.formats --record`"
            continue
        recorded, found = set(record_of(version).read_text().splitlines()), describe(version)
        for line in sorted(recorded ^ found):
            if line in recorded:
                yield f"cluster version {version} has lost: {line}"
            elif not line.startswith(CALL):
                yield f"cluster version {version} has gained without a gate: {line}"


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--record", action="store_true")
    if parser.parse_args().record and not record_of(CLUSTER_VERSION).exists():
        record_of(CLUSTER_VERSION).write_text("".join(f"{line}\n" for line in sorted(describe(CLUSTER_VERSION))))
    found = list(differences())
    print("\n".join(found) or "No format has changed without a gate.")
    return int(bool(found))


if __name__ == "__main__":
    gc.disable()  # it would scan the syntax trees over and over
    sys.exit(main())
