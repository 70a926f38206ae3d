"""Makes a later release of this package, to upgrade to. It is also an example of how gates are used.

It differs in three things that this release would get wrong:

- a field of a message: `Write.is_deflated`. This release would drop it, and store the compressed bytes as values.
- a key of the configuration: `storage.motto`, which storage nodes show in their status. This release would refuse it.
- a folder format, in which the database's identity row is longer. This release would take it for another node's.

Storage nodes count the writes with the new field as the figure `deflated_writes`.
"""

from __future__ import annotations

import shutil
from pathlib import Path

from timetier.cluster import version
from timetier.cluster.infra.folders import folder_identity

ROOT = Path(__file__).parents[3]
_MAJOR, _MINOR, _ = version.__version__.split(".")

RELEASE = f"{_MAJOR}.{int(_MINOR) + 1}.0"
CLUSTER_VERSION = version.CLUSTER_VERSION + 1
FOLDER_FORMAT = folder_identity.FORMATS.newest + 1

_IMPORTS = "from __future__ import annotations\n"


def write(folder: Path, *, has_gates: bool = True, with_tests: bool = False) -> Path:
    """Write the package `folder/timetier`, and return its path. Without `has_gates`, it uses what is new at once."""
    package = folder / "timetier"
    for name in ("actors", "cluster", "configs", "integrations", "jobs", *["benchmarks", "tests"] * with_tests):
        shutil.copytree(ROOT / name, package / name, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(ROOT / "__init__.py", package)
    for file, edits in _edits(CLUSTER_VERSION if has_gates else version.CLUSTER_VERSION).items():
        path = package / "cluster" / file
        text = path.read_text()
        for old, new in edits.items():
            assert text.count(old) == 1, f"{file} no longer has {old!r} exactly once"
            text = text.replace(old, new.replace("<old>", old))
        path.write_text(text)
    return package


def _edits(since: int) -> dict[str, dict[str, str]]:
    """Return, by file, what replaces which text. In a replacement, `<old>` stands for that text."""
    formats = dict(folder_identity.FORMATS.numbers)
    return {
        "version.py": {
            f'"{version.__version__}"': f'"{RELEASE}"',
            f"\nCLUSTER_VERSION = {version.CLUSTER_VERSION}": f"\nCLUSTER_VERSION = {CLUSTER_VERSION}",
        },
        "model/messages/clients.py": {
            _IMPORTS: f"<old>from typing import Annotated\nfrom ..gates import Gate\nDEFLATED_VALUES = Gate({since})\n",
            "\n\nclass Written(": "    is_deflated: Annotated[bool, DEFLATED_VALUES] = False\n<old>",
        },
        "access/requests/reads_and_writes.py": {
            _IMPORTS: "<old>import zlib\n",
            "from ...model.messages import (": "<old>DEFLATED_VALUES,",
            "        keep_last, by_item, guards, popped, aliases, units = options_in(self.requests, indices)\n": """\
        write = self._plain_message(indices, timeout_ms)
        if DEFLATED_VALUES.is_open(self.view.routing.topology.cluster_version):
            write.values, write.is_deflated = list(map(zlib.compress, write.values)), True
        return write

    def _plain_message(self, indices: list[int], timeout_ms: int) -> Write:
<old>""",
        },
        "nodes/storage/handlers/writes.py": {
            _IMPORTS: "<old>import zlib\n",
            "    def write(self, message: Write, reply: Reply, *, has_waited: bool = False) -> bool:\n": """<old>\
        if message.is_deflated:
            message.values, message.is_deflated = list(map(zlib.decompress, message.values)), False
            self._node.counters.add("deflated_writes")
""",
        },
        "nodes/storage/status_report.py": {'"takes_writes":': '"motto": self.node.config.motto, <old>'},
        "model/config/hot_tiers.py": {
            _IMPORTS: "<old>from ..gates import Gate\nfrom .fields import gated_key\n",
            "    disk_reserve_mb:": f'    motto: str = gated_key(Gate({since}), default="", description="")\n<old>',
        },
        "infra/folders/folder_identity.py": {
            f"GatedFormat({formats})": f"GatedFormat({formats | {since: FOLDER_FORMAT}})"
        },
        "nodes/storage/data_folder.py": {
            "(IDENTITY_KEY, self._row()": f'<old> + (b"!" if identity.format >= {FOLDER_FORMAT} else b"")',
            "        found = engine.get(IDENTITY_KEY)\n": '<old>        found = found and found.removesuffix(b"!")\n',
        },
    }
