"""The steps of `.ci/run` and `.ci/soak`, in their lanes. The functions that they call are in `steps.sh`."""

from __future__ import annotations

from lanes import Plan, Step

_LOW, _LOWER = 3, 8  # a half and a sixth of the share of other steps
_INSTALLED = ("programs", "environment")
_SIMULATION = "python -m tests.simulation"
_FOR_MACOS = "--platform darwin -p timetier.actors -p timetier.cluster -p timetier.jobs"


def _pytest(markers: str, options: str = "-n 0") -> str:
    # The order of sets decides what a seed of the simulation does.
    return f"PYTHONHASHSEED=0 pytest -qx -p no:cacheprovider --file-durations=20 -m '{markers}' {options}"


_PROGRAMS = Step("programs", "install_s3_servers; install_from_debian")
_ENVIRONMENT = Step("environment", "install_the_tests")
_MANUAL = Step("manual", 'install_into tests -r pyproject.toml --extra docs; mkdocs build --strict -d "$work/site"')
_APPS = Step("apps", "add_the_apps")
INSTALLATION = [_PROGRAMS, _ENVIRONMENT, _MANUAL, _APPS]

GATE: Plan = [
    [  # real processes on Ray, one cluster at a time
        _PROGRAMS,
        Step("shared-ray", _pytest("shared_ray and not soak"), after=_INSTALLED),
        Step("own-ray", _pytest("own_ray and not soak")),
        Step("chaos", _pytest("chaos"), after=("without-c",)),  # it would starve tests that run in real time
    ],
    [  # the other tests that run in real time
        _ENVIRONMENT,
        Step("lint", "ruff check .; ruff format --check .; lint-imports --no-cache"),
        Step("quick", "pytest -qx --file-durations=10"),  # the README's command, which must pass without the extra docs
        _MANUAL,
        _APPS,
        Step("lowest", "test_the_lowest_versions"),
        Step("long", _pytest("long and not (simulated or shared_ray or own_ray or chaos or soak)", "-n 2"), _INSTALLED),
        Step(
            "without-c",
            "TIMETIER_NATIVE=0 " + _pytest("medium or not long", "tests/cluster/{cache,client,messages,replica}"),
        ),
    ],
    [  # the rest; what only computes comes last, and takes the CPU time that the others leave
        Step("types", 'mypy --cache-dir "$work/mypy"', after=("environment",)),
        Step("machines", "python -m tests.machines", after=_INSTALLED),
        Step("demo", "run_the_demo"),
        Step("client", "bash .ci/client"),
        Step("simulated", _pytest("long and simulated and not soak"), niceness=_LOW),
        Step("planted", f"{_SIMULATION} --planted --max-seeds 30", niceness=_LOWER),
        Step("seeds-without-c", f"TIMETIER_NATIVE=0 {_SIMULATION} --base-seed 1000 --seeds 5", niceness=_LOW),
        Step("types-macos", f'mypy --cache-dir "$work/mypy-macos" {_FOR_MACOS}', niceness=_LOW),
    ],
]

SOAK: Plan = [
    [
        _PROGRAMS,
        Step("benchmarks", _pytest("soak and not simulated"), after=_INSTALLED),
        Step("chaos", "python -m tests.chaos --seconds 360 --seed 2"),
    ],
    [
        _ENVIRONMENT,
        Step("simulated", _pytest("soak and simulated")),
        Step("seeds", f"{_SIMULATION} --base-seed 0 --seeds 80"),
        Step("seeds-without-c", f"TIMETIER_NATIVE=0 {_SIMULATION} --base-seed 1005 --seeds 15"),
    ],
]

PLANS = {"run": GATE, "soak": SOAK}
