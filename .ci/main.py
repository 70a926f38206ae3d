"""The command line of `.ci/run`, `.ci/full` and `.ci/soak`."""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

from lanes import ROOT, Plan, run_plan
from plans import INSTALLATION, PLANS


def main() -> int:
    """Run a whole plan in a new environment, or the named steps in a kept one. Return the exit status."""
    script, *arguments = sys.argv[1:]
    steps = {step.name: step for lane in PLANS[script] for step in lane}
    parser = argparse.ArgumentParser(prog=f".ci/{script}", epilog=f"steps: {', '.join(steps)}")
    parser.add_argument("names", nargs="*", metavar="STEP", help="run only these, in an environment that is kept")
    parser.add_argument("--keep-going", action="store_true", help="after a failure, run all steps that don't need it")
    options = parser.parse_intermixed_args(arguments)
    names = options.names
    if unknown := [name for name in names if name not in steps]:
        parser.error(f"no step is called {unknown[0]!r}: choose from {', '.join(steps)}")
    if not names:
        with tempfile.TemporaryDirectory(prefix="ci") as folder:
            return _run(PLANS[script], Path(folder), keep_going=options.keep_going)
    lane = [steps[name]._replace(needs=(), after=()) for name in dict.fromkeys(names)]
    return _run([lane], _kept_folder(), keep_going=options.keep_going)


def _run(plan: Plan, work: Path, *, keep_going: bool = False) -> int:
    variables = {"work": str(work), "keep_going": "yes" if keep_going else ""}
    return run_plan(plan, prelude=ROOT / ".ci/steps.sh", variables=variables, keep_going=keep_going)


def _kept_folder() -> Path:
    """Return the environment for single steps. It is installed anew if that would give another result."""
    work = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "timetier-ci"
    sources = [ROOT / "pyproject.toml", ROOT / "setup.py", ROOT / ".ci/steps.sh"]
    for types in sorted(ROOT.glob("cluster/**/*.pxd")):  # of the compiled modules
        sources += types, types.with_suffix(".py")
    setting = f"{ROOT} {sys.version} {os.environ.get('KEEP_PYTHON')}".encode()
    stamp = work / hashlib.sha256(b"".join([setting, *map(Path.read_bytes, sources)])).hexdigest()
    print(f"== the environment is kept in {work}", flush=True)
    if not stamp.exists():
        shutil.rmtree(work, ignore_errors=True)
        work.mkdir(parents=True)
        if status := _run([INSTALLATION], work):
            sys.exit(status)
        stamp.touch()
    return work


if __name__ == "__main__":
    sys.exit(main())
