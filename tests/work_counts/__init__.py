"""Counts the work of the most common calls, and compares it with `counts.txt`.

Timings vary by more than a change may cost; these counts don't vary at all. `operations.py` has the calls,
`cluster.py` the nodes that serve them, `meter.py` says what counts, and `table.py` compares.
"""

import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "helpers"))  # as pytest does, for their short names
