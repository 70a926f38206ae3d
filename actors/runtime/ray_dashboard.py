"""Ray's dashboard without its usage reports: `python -m timetier.actors.runtime.ray_dashboard PATH/dashboard.py ...`.

`ray_head.py` has Ray start it this way.
"""

from __future__ import annotations

import runpy
import sys

from .ray_internals import skip_usage_reports

if __name__ == "__main__":
    skip_usage_reports()
    del sys.argv[0]
    runpy.run_path(sys.argv[0], run_name="__main__")
