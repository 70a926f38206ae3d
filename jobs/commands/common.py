"""Code shared by all commands: options, output, progress, errors, and connecting to the cluster.

Rules for all commands:

- Results go to stdout, everything else to stderr; with `--json` stdout holds one JSON object.
- Text is for people: plain words with units. Field names appear only in JSON.
- An error is one line. The exit status is 0 only on success (1: failed, 2: usage error, 130: Ctrl-C).
- Stored data is written unchanged to a file or a pipe, in UTF-8; on a terminal control characters are escaped.
- A docstring is the help text. Its first sentence appears in the list of commands, so it must fit in 60 characters.
- Slow imports (Ray, NumPy, pydantic, asyncio, the client) stand inside the functions that need them, so that help
  texts and usage errors appear at once.
"""

from __future__ import annotations

import contextlib
import io
import os
import re
import sys
import time
import warnings
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, TextIO, TypeVar

import click
from click.core import ParameterSource

from ...actors.runtime.ray_session import DATA_DIR_VARIABLE, connect_ray, default_data_dir, is_connected
from ...actors.runtime.store_choice import local_store_for
from ...cluster.api.connection.local_stores import has_data, is_local_folder
from ...cluster.base.support import formatting
from ...cluster.errors import ConfigError, InvalidRequest, TimeTierError
from .named_store import NamedFolder, refuse_local_store, refuse_other_cluster

if TYPE_CHECKING:
    from ...cluster.api.client.sync_store import Store
    from ...cluster.api.connection.cluster_store import ClusterStore
    from ...cluster.model.config.model import Config

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

NAMESPACE = "timetier"
_RATE_UNITS = {"MB/s": 1_000_000, "MiB/s": 1 << 20}
_LINE_EVERY_S = 5.0
_LONGEST_ERROR_CHARS = 1_500

data_dir_option = click.option(
    "--data-dir",
    type=click.Path(file_okay=False, resolve_path=True, path_type=Path),
    envvar=DATA_DIR_VARIABLE,
    help=f"Data folder of the local store or cluster.  [default: ${DATA_DIR_VARIABLE} or ~/.timetier]",
)
address_option = click.option(
    "--address", envvar="RAY_ADDRESS", help="Address of a Ray cluster, as in ray.init.  [default: $RAY_ADDRESS]"
)
namespace_option = click.option(
    "--namespace",
    envvar="TIMETIER_NAMESPACE",
    help=f"Ray namespace of the cluster.  [default: $TIMETIER_NAMESPACE or {NAMESPACE}]",
)
json_option = click.option("--json", "as_json", is_flag=True, help="Print the result as one JSON object.")
table_option = click.option(
    "--table", required=True, envvar="TIMETIER_TABLE", help="Name of the table; or set $TIMETIER_TABLE."
)


class ByteRate(click.FloatRange):
    """A rate in bytes: a bare number in the option's own `unit`, or one with a unit, such as 10MB/s or 10MiB/s."""

    def __init__(self, unit: str, *, min: float, max: float | None = None) -> None:
        super().__init__(min=min, max=max)
        self.unit = unit

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        unit = next((unit for unit in _RATE_UNITS if str(value).endswith(unit)), self.unit)
        try:
            number = float(str(value).removesuffix(unit))
        except ValueError:
            self.fail(f"{value!r} is not a rate: pass a number of {self.unit}, or write 10MB/s or 10MiB/s", param, ctx)
        return super().convert(number * (_RATE_UNITS[unit] / _RATE_UNITS[self.unit]), param, ctx)


class WithSubcommands(click.Command):
    """A command that works by itself, and also has subcommands. Unlike a group it may take arguments of its own."""

    def __init__(self, *arguments: Any, **named: Any) -> None:
        super().__init__(*arguments, **named)
        self.commands: dict[str, click.Command] = {}

    def add_command(self, command: click.Command) -> None:
        self.commands[str(command.name)] = command

    def make_context(
        self, info_name: str | None, args: list[str], parent: click.Context | None = None, **extra: Any
    ) -> click.Context:
        at = self._first_word(args)
        name = "" if at is None else args[at]
        takes_folder = any(isinstance(one, click.Argument) for one in self.params)
        if at is not None and name in self.commands and not (takes_folder and Path(name).is_dir()):
            return self.commands[name].make_context(f"{info_name} {name}", args[:at] + args[at + 1 :], parent, **extra)
        return super().make_context(info_name, args, parent, **extra)

    def _first_word(self, args: list[str]) -> int | None:
        """Return the place of the first argument that is neither an option nor its value."""
        options = [one for one in self.params if isinstance(one, click.Option) and not one.is_flag]
        at = 0
        while at < len(args) and args[at].startswith("-"):
            at += 2 if any(args[at] in one.opts for one in options) else 1
        return at if at < len(args) else None

    def format_epilog(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        with formatter.section("Commands"):
            formatter.write_dl([(name, one.get_short_help_str(sys.maxsize)) for name, one in self.commands.items()])


def absolute_uri(uri: str) -> str:
    """Return a path or URI of backups that stays valid when a command changes to the data folder."""
    if not uri:
        raise InvalidRequest("the URI of the backups is empty: pass a folder, or a URI such as s3://bucket/folder")
    return uri if "://" in uri else str(Path.cwd() / Path(uri).expanduser())


def config_option(help_text: str) -> Callable[[F], F]:
    """Return the `--config` option. The command gets it as `config_file`."""
    file = click.Path(exists=True, dir_okay=False, resolve_path=True, path_type=Path)
    return click.option("--config", "config_file", type=file, help=help_text)


def timeout_option(for_what: str, *, default_s: float = 120.0) -> Callable[[F], F]:
    """Return the `--timeout` option. `for_what` continues the help text "How long to wait"."""
    return click.option(
        "--timeout",
        "timeout_s",
        metavar="SECONDS",
        type=click.FloatRange(min=1.0),
        default=default_s,
        show_default=True,
        help=f"How long to wait {for_what}.",
    )


def cluster_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options that select a cluster, and `--json`. The command gets them as `cluster`: `ClusterOptions`."""

    @wraps(command)
    def run(
        *arguments: Any,
        data_dir: Path | None,
        address: str | None,
        namespace: str | None,
        as_json: bool,
        **named: Any,
    ) -> Any:
        is_typed = click.get_current_context().get_parameter_source("data_dir") == ParameterSource.COMMANDLINE
        source = "" if data_dir is None else "--data-dir" if is_typed else DATA_DIR_VARIABLE
        return command(*arguments, cluster=ClusterOptions(data_dir, address, namespace, as_json, source), **named)

    for option in (json_option, namespace_option, address_option, data_dir_option):
        run = option(run)
    return run


class ClusterOptions(NamedTuple):
    """The cluster that the options of a command select, and whether its result is printed as JSON.

    `folder_source`: the setting that has named `data_dir`; "" if none has.
    """

    data_dir: Path | None
    address: str | None
    given_namespace: str | None
    as_json: bool
    folder_source: str = ""

    @property
    def namespace(self) -> str:
        """The given Ray namespace, or the default one."""
        return self.given_namespace or NAMESPACE

    @property
    def own_folder(self) -> Path | None:
        """The data folder. Beside an address only a named one: the default folder may well hold another cluster."""
        return self.data_dir or (None if self.address else default_data_dir())

    def enter(self) -> None:
        """Connect this process to the cluster's Ray. Raises Unavailable, and InvalidRequest if two stores are named."""
        named = self.named
        if named is not None:
            refuse_local_store(named)
        enter(self.data_dir, self.address)
        if named is not None:
            refuse_other_cluster(named)

    @property
    def named(self) -> NamedFolder | None:
        """What the options say about the store, if they name a folder."""
        if self.data_dir is None or not self.folder_source:
            return None
        return NamedFolder(
            self.data_dir, self.folder_source, self.address, self.namespace, self.given_namespace is not None
        )

    def load_config(self, file: Path) -> Config:
        """Read a configuration for this cluster. Raises ConfigError, also if it is that of another store."""
        from ...cluster.model.config.model import load_config
        from ...cluster.model.config.yaml_file import read_document
        from ...cluster.operations.router.state.new_policies import check_sections

        if self.folder_source == DATA_DIR_VARIABLE and self.data_dir is not None and has_data(self.data_dir):
            written = load_config(file)
            other = Path(written.data_dir)
            if "data_dir" in written.model_fields_set and has_data(other) and not other.samefile(self.data_dir):
                raise ConfigError(
                    f"{DATA_DIR_VARIABLE} names the store in {self.data_dir}, but {file} the one in {other}: make them "
                    "agree, or choose by --data-dir"
                )
        config = load_config(file, data_dir=self.data_dir)
        check_sections(read_document(file), config)
        return config

    @property
    def is_local(self) -> bool:
        """Whether the options select a local store, be it open or closed. Raises InvalidRequest for a namespace."""
        folder = local_folder(self.data_dir, self.address)
        if folder is not None and self.namespace != NAMESPACE:
            raise InvalidRequest(f"the local store in {folder} has no namespace {self.namespace!r}: leave that out")
        return folder is not None

    def reach(self) -> None:
        """Like `enter`, for a command that a local store serves too: `connect_async` then finds that.

        The command has the store's folder open until it ends, so it doesn't matter which programs come and go.
        """
        if not self.is_local:
            self.enter()
            return
        folder, context = self.data_dir or default_data_dir(), click.get_current_context()
        context.with_resource(as_default(folder))
        if has_data(folder):  # else it only leads to `timetier dev`
            from ...local_store.store import AsyncLocalStore, LocalStore

            context.with_resource(LocalStore.open(lambda: AsyncLocalStore.open(folder, None, is_guest=True)))

    @contextlib.contextmanager
    def open(self) -> Iterator[Store]:
        """Open the store of the cluster. Raises Unavailable."""
        self.reach()
        from ... import connect

        with connect(self.address, namespace=self.namespace) as store:
            yield store


@contextlib.contextmanager
def as_default(data_dir: Path) -> Iterator[None]:
    """Make a folder the default data folder of this process during the block."""
    before = os.environ.get(DATA_DIR_VARIABLE)
    os.environ[DATA_DIR_VARIABLE] = str(data_dir)
    try:
        yield
    finally:
        del os.environ[DATA_DIR_VARIABLE]
        os.environ.update({} if before is None else {DATA_DIR_VARIABLE: before})


def local_folder(data_dir: Path | None, address: str | None) -> Path | None:
    """Return the folder of the local store that a command gets in place of a cluster, be it open or closed."""
    if address is not None or is_connected():
        return None
    folder = data_dir or default_data_dir()
    if (running := local_store_for(address, NAMESPACE, folder)) is not None:
        return Path(running.folder)
    return folder if is_local_folder(folder) and has_data(folder) else None


def require_cluster(folder: Path, address: str | None) -> None:
    """Raise InvalidRequest if a command for clusters would get a local store."""
    if (local := local_folder(folder, address)) is not None:
        raise InvalidRequest(
            f"this command does not apply to the local store in {local}, which has one node in each tier, and starts "
            "and ends with the programs that open it"
        )


def run_async(work: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine until it ends, and return its result."""
    import asyncio

    from ...cluster.base.support.interruption import interruptible

    return asyncio.run(interruptible(work))


def with_store(namespace: str, work: Callable[[ClusterStore], Awaitable[T]]) -> T:
    """Do some work on a connection of its own, and return its result."""
    from ...actors.client.connection import connect_async

    async def run() -> T:
        async with await connect_async(namespace=namespace) as store:
            return await work(store)

    return run_async(run())


def enter(data_dir: Path | None, address: str | None) -> None:
    """Connect this process to the cluster's Ray. Raises Unavailable.

    Ray puts the working directory of the process that starts an actor first on the actor's module path, so the
    command changes to the data folder first; paths given by the user are absolute by then.
    """
    folder = data_dir or default_data_dir()
    require_cluster(folder, address)
    if folder.is_dir():
        os.chdir(folder)
    keep_stdout_clean()
    with contextlib.chdir("." if folder.is_dir() else sys.prefix):  # else a checkout could hide the installed release
        connect_ray(address, data_dir=folder)


_results: TextIO | None = None  # the original stdout, once `keep_stdout_clean` has replaced it


def keep_stdout_clean() -> None:
    """Keep what Ray prints, such as pages about a killed worker, out of the results.

    It is discarded, since `timetier status` reports such events; with TIMETIER_DEBUG it goes to stderr.
    """
    global _results
    if _results is None:
        _results, sys.stdout = sys.stdout, sys.stderr if os.environ.get("TIMETIER_DEBUG") else _Nowhere()


class _Nowhere(io.TextIOBase):
    """A file that discards what is written to it."""

    def write(self, text: str) -> int:
        return len(text)


def results() -> TextIO:
    """Return the file that a command writes its result to."""
    return _results or sys.stdout


def show(result: Mapping[str, object], text: str, *, as_json: bool) -> None:
    """Print a result to stdout: as one JSON object, or as text."""
    text, file = formatting.json_line(result) if as_json else text, results()
    if file.isatty():
        text = formatting.escape_controls(text).encode(file.encoding, "backslashreplace").decode(file.encoding)
    # Without `color`, click removes escape sequences from output to a file.
    click.echo(text.encode(errors="surrogateescape") if _takes_bytes(file) else text, file=file, color=True)


def _takes_bytes(file: TextIO) -> bool:
    """Return whether `file` is a file or a pipe: these get UTF-8, like the values, whatever the terminal's encoding."""
    return hasattr(file, "buffer") and not file.isatty()


def note(text: str) -> None:
    """Print a message to stderr."""
    click.echo(formatting.escape_controls(text) if sys.stderr.isatty() else text, err=True, color=True)


def tell(text: str) -> None:
    """Print a step of a long command to stderr, in one line."""
    note(formatting.one_line(text))


def warn(text: str) -> None:
    """Print a line to stderr that begins with the program's name."""
    note(f"timetier: {one_line(text, sys.stderr)}")


def bytes_text(value: bytes) -> str:
    """Return bytes as text, or as base64 if they are not valid UTF-8."""
    return next(iter(formatting.text_fields("value", value).values()))


def one_line(text: str, file: TextIO | None = None) -> str:
    """Escape every character that would break a line or a column, or control the terminal that the text goes to.

    `file`: the file it goes to; None for the one that results go to.
    """
    return formatting.one_line(text, exact=not (file or results()).isatty())


def _short(text: str) -> str:
    return text if len(text) <= _LONGEST_ERROR_CHARS else text[: _LONGEST_ERROR_CHARS - 3] + "..."


def table_of(headings: list[str], rows: list[list[str]]) -> str:
    """Format a plain-text table. Cells are escaped, so that none breaks its line or column."""
    lines = [[one_line(cell) for cell in line] for line in (headings, *rows)]
    widths = [max(len(line[at]) for line in lines) for at in range(len(headings))]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip() for line in lines
    )


@contextlib.contextmanager
def progress(label: str) -> Iterator[Callable[[int, int | None], None]]:
    """Show progress on stderr: a bar on a terminal, else a line every few seconds.

    Yields a function to call with the amount done and the total (None: not known yet).
    """
    with progress_in_steps(label) as advance:
        yield lambda done, total: advance(label, done, total)


@contextlib.contextmanager
def progress_in_steps(first: str) -> Iterator[Callable[[str, int, int | None], None]]:
    """Show progress as `progress` does, for work in several steps that each have their own total.

    `first`: label of the first step. The yielded function also takes the label of the current step.
    """
    if sys.stderr.isatty():
        with click.progressbar(length=1, label=formatting.one_line(first), file=sys.stderr, show_pos=True) as bar:

            def draw(label: str, done: int, total: int | None) -> None:
                bar.label = formatting.one_line(label)
                bar.length = max(total or done, 1)
                bar.finished = False  # the previous step may have finished it
                bar.update(done - bar.pos)

            yield draw
        return
    printed_at, printed = time.monotonic(), ""

    def advance(label: str, done: int, total: int | None) -> None:
        nonlocal printed_at, printed
        line = f"{label}: {done:,}" + (f" of {total:,}" if total else "") if done or total else f"{label} ..."
        if line != printed and time.monotonic() - printed_at >= _LINE_EVERY_S:
            printed_at, printed = time.monotonic(), line
            note(line)

    yield advance


def run_command(command: click.Command, arguments: list[str] | None) -> int:
    """Run a command and return its exit status. Errors and warnings are printed to stderr, each in one line."""
    try:
        with warnings.catch_warnings():
            if not os.environ.get("TIMETIER_DEBUG"):
                warnings.showwarning = lambda message, *_, **__: warn(str(message))  # without the source line
            return _run_command(command, arguments)
    finally:
        global _results
        if _results is not None:
            sys.stdout, _results = _results, None


class _Terminal(io.StringIO):
    """A buffer that poses as a terminal: click removes escape sequences that the user has typed from other output."""

    def isatty(self) -> bool:
        return True


def _check_text(arguments: list[str]) -> None:
    """Raises UsageError for an argument that is not valid UTF-8: Ray does not accept such a command line."""
    for argument in arguments:
        try:
            argument.encode()
        except UnicodeEncodeError:
            raise click.UsageError(
                f"the argument {argument!a} is not valid UTF-8: pass such a value by --file, and such owners and ids "
                "by the Python library"
            ) from None


def _run_command(command: click.Command, arguments: list[str] | None) -> int:
    try:
        _check_text(sys.argv[1:] if arguments is None else arguments)
        result = command.main(args=arguments, prog_name="timetier", standalone_mode=False)
        results().flush()
    except click.ClickException as error:
        if isinstance(error, click.NoSuchOption) and re.match(r"-\d", error.option_name):
            error = click.UsageError("put `--` before a negative number, and all options before that", error.ctx)
        usage = _Terminal()
        error.show(usage)
        note(usage.getvalue().rstrip("\n"))
        return error.exit_code
    except (click.Abort, KeyboardInterrupt):
        note("timetier: interrupted")
        return 130
    except TimeTierError as error:
        from ...cluster.access.requests.table_unit import without_advice

        note(f"timetier: {type(error).__name__}: {_short(one_line(without_advice(error), sys.stderr))}")
        return 1
    except BrokenPipeError:
        # The reader of the output has closed it, as `head` does; the rest of the buffer must not raise again at exit.
        os.dup2(os.open(os.devnull, os.O_WRONLY), results().fileno())
        return 1
    except Exception as error:
        if os.environ.get("TIMETIER_DEBUG"):
            raise
        message = one_line(str(error).strip(), sys.stderr) or "no message"
        if isinstance(error, OSError) and error.filename and error.strerror:
            message = one_line(f"{os.fsdecode(error.filename)}: {error.strerror}", sys.stderr)
        message = _short(message)
        note(f"timetier: {type(error).__name__}: {message} (set TIMETIER_DEBUG=1 for a traceback)")
        return 1
    return result if isinstance(result, int) else 0
