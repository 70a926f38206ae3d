"""The first program of a helper process: it sets the import path, detaches itself, and runs the helper's module.

`helper_process.py` passes this text to `python -c`, since the package may lie in an archive. So it can't import its
siblings. Its arguments are the module and the module's own.
"""

# Until the path is set, it imports only what Python has loaded by itself, and `pathlib` is not among that.
# ruff: noqa: PTH113, PTH118, PTH119, PTH120
import gc
import os
import sys


def _set_path(installed: list[str], others: list[str]) -> None:
    """The standard library comes first. Then come the folders of installed packages, the application's before the
    helper's own, and only then those of the application's modules, one of which may have a library's name.
    """
    library = os.path.dirname(os.__file__)
    own = [entry for entry in sys.path if entry not in others]
    standard = [entry for entry in sys.path if entry == library or os.path.basename(entry) == "lib-dynload"]
    sys.path[:] = dict.fromkeys(filter(None, [*standard, *installed, *own, *others]))


def _detach() -> None:
    import signal

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT):
        signal.signal(number, signal.SIG_IGN)
    signal.signal(signal.SIGCHLD, signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_SETMASK, ())
    if os.fork():
        os._exit(0)


def _run(module: str, package: str, folder: str) -> None:
    """The package is the very one that the application has."""
    import importlib.util
    import runpy

    if package not in sys.modules and os.path.isfile(first := os.path.join(folder, "__init__.py")):
        spec = importlib.util.spec_from_file_location(package, first)
        assert spec is not None and spec.loader is not None
        sys.modules[package] = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(sys.modules[package])
    runpy.run_module(module, run_name="__main__")


def main() -> None:
    pieces = [os.environ.pop(name) for name in sorted(os.environ) if name.startswith("TIMETIER_HELPER_PATH_")]
    package, folder, installed, others = "".join(pieces).split("\n\n")
    _set_path(installed.split("\n"), others.split("\n"))
    _detach()
    gc.disable()  # it would scan the imported modules over and over, and again at the exit
    _run(sys.argv.pop(1), package, folder)
    gc.freeze()


if __name__ == "__main__":
    main()
