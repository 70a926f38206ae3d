"""Connect this process to a Ray, and look up actors.

An application that has not imported Ray gets a *stand-in* instead: a `Relay`, whose helper process joins Ray for it. So
does a process that was forked from one that uses Ray. A cluster that runs in another Ray than the one that this process
uses is reached through a relay too. All this is transparent to callers of actors.
"""

from __future__ import annotations

import logging
import os
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ...cluster.base.support.helper_process import find_python
from ...cluster.base.support.per_process import PerProcess
from ...cluster.errors import InvalidRequest, TimeTierError, Unavailable
from . import ray_internals
from .forks import inherits_ray, note_ray
from .late_import import after_import_of_ray
from .local_ray import LOOPBACK, apply_settings, find_local_ray, remark_on_copy, settings_of_local_ray, use_local_ray
from .proxies import proxy_exceptions
from .ray_guest import RayUseDetector, preserve_process_state, quiet_start
from .ray_refcount import RayRefCount
from .relay_client import Relay

DATA_DIR_VARIABLE = "TIMETIER_DATA"

_PROBE_S = 10.0
_ATTEMPTS = 3  # to open a session of Ray Client
_SETTINGS = ("RAY_AUTH_MODE", "RAY_AUTH_TOKEN_PATH")  # environment variables needed in addition to the address
_RECONNECT = "RAY_gcs_rpc_server_reconnect_timeout_s"
_RECONNECT_S = 86_400  # by default Ray ends a process that has lost its control store for a minute

logger = logging.getLogger(__name__)


def default_data_dir() -> Path:
    """Return the default data folder: `TIMETIER_DATA`, or `.timetier` in the home folder."""
    return Path(os.environ.get(DATA_DIR_VARIABLE) or "~/.timetier").expanduser().absolute()


@dataclass(frozen=True, slots=True)
class RayLocation:
    """Lets another process connect to a Ray.

    `address`: as in `ray.init`. `settings`: environment variables that this Ray requires for authentication; they
    contain the path of its token file, not the token. None: those that the other process has.
    """

    address: str
    settings: tuple[tuple[str, str], ...] | None = None


class RelayedRay:
    """A Ray that this process reaches through a `Relay`, which is started again when it has ended.

    `find`: returns the current location of that Ray. Raises Unavailable while it does not run. `names`: addresses by
    which the program knows it. `place`: where it is tried first.
    """

    def __init__(
        self, find: Callable[[], RayLocation], names: Iterable[str] = (), place: RayLocation | None = None
    ) -> None:
        self.place = place or find()
        self.names = {*names, self.place.address}
        self._find = find
        self._lock = PerProcess(threading.Lock)
        self._relay: Relay | None = None

    def relay(self) -> Relay:
        """Return a relay that works. Blocks for seconds if it has to be started. Raises Unavailable."""
        with self._lock():
            if self._relay is None or not self._relay.works:
                place = self.place if self._relay is None else self._find()
                _check_listening(place.address)
                try:
                    self._relay = Relay(place.address, None if place.settings is None else dict(place.settings))
                except OSError as error:
                    raise _cannot_connect(place.address, error) from None
                self.place = RayLocation(self._relay.address, place.settings)
                self.names.add(self.place.address)
            return self._relay

    @property
    def works(self) -> bool:
        return self._relay is not None and self._relay.works

    def may_be_at(self, address: str) -> bool:
        return address in self.names or _may_be_same_ray(address, self.place.address)

    def close(self) -> None:
        """End the helper process, unless a forked process uses it too. The next call starts another one."""
        if self._relay is not None:
            self._relay.close()


@dataclass(slots=True)
class _Borrowed:
    """A connection to Ray that `borrow_ray` has made.

    `session`: see `connection_identity`. `settings`: as in `RayLocation`. `is_kept`: it outlives the last store
    (`keep_ray`).
    """

    session: object
    settings: tuple[tuple[str, str], ...] | None
    program_use: RayUseDetector = field(default_factory=RayUseDetector)
    is_kept: bool = False


class _ConnectionState:
    """Connection state of this process.

    `others`: by Ray namespace, the other Ray in which its cluster runs. `stand_in`: the Ray that a helper has joined
    for this process. `find_again`: finds the Ray that this process is connected to again, after it has ended.
    `names`: addresses of that Ray. `borrowed`: set if a store has made the connection.
    """

    def __init__(self) -> None:
        self.lock = threading.RLock()
        self.others: dict[str, RelayedRay] = {}
        self.stand_in: RelayedRay | None = None
        self.find_again: Callable[[], RayLocation] | None = None
        self.names: set[str] = set()
        self.borrowed: _Borrowed | None = None
        self.refcount = RayRefCount(lambda: _leave(), self.lock)  # it is defined below

    def for_child(self) -> _ConnectionState:
        child = _ConnectionState()
        child.others = dict(self.others)
        child.stand_in = self.stand_in
        child.borrowed = self.borrowed
        return child


_state = PerProcess(_ConnectionState, _ConnectionState.for_child)


def connect_ray(address: str | None = None, *, data_dir: Path | None = None) -> None:
    """Connect this process to Ray permanently, unless it is connected. Blocks, for seconds if Ray is slow.

    `address`: as in `ray.init`; None = `RAY_ADDRESS`, or else the local Ray of `data_dir` (default: see
    `default_data_dir`). Raises Unavailable when there is none, InvalidRequest when this process is connected to
    another Ray than `address`.
    """
    if not isinstance(address, str | None):
        raise InvalidRequest(f"address={address!r} is a {type(address).__name__}: pass str, or None")
    with _state().lock:  # Ray raises an error on concurrent attempts
        if inherits_ray():
            stand_in = connect_stand_in(None if address is None else RayLocation(address))
            if address is not None and not stand_in.may_be_at(address):
                raise _already_connected(address, stand_in.place.address)
        else:
            _connect(address, data_dir or default_data_dir())
            keep_ray()


def borrow_ray(place: RayLocation | None) -> None:
    """Like `connect_ray`, for a store: the program's settings are preserved, and the last store disconnects."""
    address = None if place is None else place.address
    with _state().lock:
        if is_connected():
            _connect(address, default_data_dir())
        else:
            _begin_borrowing(address, () if place is None else place.settings or ())


def refcount() -> RayRefCount:
    """Return the reference count of this process's connection to Ray."""
    return _state().refcount


def keep_ray() -> None:
    """Stay connected after the last store is closed, since something else uses Ray."""
    if (borrowed := _state().borrowed) is not None:
        borrowed.is_kept = True


def _begin_borrowing(address: str | None, given: Iterable[tuple[str, str]]) -> None:
    _forget_borrowed()
    folder, usual = default_data_dir(), _settings_in_environment()
    try:
        with preserve_process_state():
            wanted = {**dict(given), _RECONNECT: str(_RECONNECT_S)}
            apply_settings({name: value for name, value in wanted.items() if name not in os.environ})
            _connect(address, folder)
            used = _settings_in_environment()
    except BaseException:
        if not is_connected():
            apply_settings({})
        raise
    _state().borrowed = _Borrowed(ray_internals.connection_identity(), None if used == usual else used)
    _state().find_again = _finder(RayLocation(address_of_ray(), _borrowed_settings()), folder)


def _borrowed() -> _Borrowed | None:
    """Return the borrowed connection, unless the program has ended it (and maybe made its own since)."""
    borrowed = _state().borrowed
    return borrowed if borrowed is not None and borrowed.session is ray_internals.connection_identity() else None


def _forget_borrowed() -> None:
    if (borrowed := _state().borrowed) is not None:
        borrowed.program_use.stop()
        _state().borrowed = None


def _leave() -> None:
    """End the helper processes, and a borrowed connection that only stores have used."""
    for other in (_state().stand_in, *_state().others.values()):
        if other is not None:
            other.close()
    _state().stand_in, _state().others = None, {}
    borrowed = _borrowed()
    if borrowed is None or borrowed.is_kept or borrowed.program_use.is_seen or inherits_ray():
        return
    import ray

    _forget_borrowed()
    _state().find_again, _state().names = None, set()
    ray.shutdown()
    apply_settings({})  # a later `ray.init` must not find our token


def _settings_in_environment() -> tuple[tuple[str, str], ...]:
    return tuple((name, os.environ[name]) for name in _SETTINGS if name in os.environ)


def _borrowed_settings() -> tuple[tuple[str, str], ...] | None:
    """Return the settings by which this process has connected to Ray; None if they are those of its environment."""
    borrowed = _borrowed()
    return None if borrowed is None else borrowed.settings


def _connect(address: str | None, folder: Path) -> None:
    if address is None and not os.environ.get("RAY_ADDRESS") and not is_connected():
        address = locate_local_ray(folder).address
        use_local_ray(folder)
    ray_internals.check(ray_internals.StartupPhase.CONNECTION)
    if is_connected():
        if address is not None and not is_own_ray(address):
            raise _already_connected(address, address_of_ray())
    else:
        _begin_session(address or os.environ["RAY_ADDRESS"], folder)
    note_ray()
    own = address_of_ray()
    _state().find_again = _finder(RayLocation(own, _borrowed_settings()), folder)
    _state().names = {own, address or own, *(_state().names if own in _state().names else ())}


def _begin_session(address: str, folder: Path) -> None:
    import ray

    place = locate_ray(address, folder)
    if place.settings is not None:
        os.environ.pop("RAY_AUTH_TOKEN", None)
        apply_settings(dict(place.settings))
    os.environ.update(proxy_exceptions(os.environ))
    _check_listening(address)
    own_ip = "" if place.settings is None else locate_local_ray(folder).address.rpartition(":")[0].strip("[]")
    if address.rpartition(":")[0] == LOOPBACK:  # Ray would call the machine's address instead, where none may listen
        own_ip = LOOPBACK
    for attempt in range(1, _ATTEMPTS + 1):
        try:
            with quiet_start(own_ip):
                ray.init(address, log_to_driver=False, logging_level=logging.CRITICAL)
            return
        except ConnectionAbortedError as error:
            # Ray Client starts a server for each session, which occasionally fails; a retry may succeed.
            if attempt == _ATTEMPTS:
                raise _cannot_connect(address, error) from None
            logger.info("%s", _cannot_connect(address, error))  # not a problem of the calling program, so no warning
        except (ConnectionError, RuntimeError, ValueError, OSError, ray.exceptions.RayError) as error:
            raise _cannot_connect(address, error) from None


# ---------------------------------------------------------------- the stand-in


def needs_stand_in(*, is_application: bool) -> bool:
    """Return whether a store reaches Ray through a helper. A program that has imported Ray may mean to use it."""
    return inherits_ray() or has_stand_in() or (is_application and "ray" not in sys.modules and bool(find_python()))


def has_stand_in() -> bool:
    return _state().stand_in is not None


def connect_stand_in(place: RayLocation | None) -> RelayedRay:
    """Return the stand-in. Unless one works, it joins the Ray at `place`. Blocks. Errors: see `connect_ray`."""
    state = _state()
    with state.lock:
        stand_in = state.stand_in
        if stand_in is None or not (stand_in.works or place is None or place.address in stand_in.names):
            first = _locate_for_stand_in(place)
            stand_in = RelayedRay(_finder(first, default_data_dir()), place=first)
        stand_in.relay()
        state.stand_in = stand_in
        after_import_of_ray(_replace_stand_in)
        return stand_in


def _locate_for_stand_in(place: RayLocation | None) -> RayLocation:
    """Return the Ray of a forked process's parent, or else the one that this process would join."""
    if is_connected():
        return RayLocation(address_of_ray() if place is None else place.address, _borrowed_settings())
    address = os.environ.get("RAY_ADDRESS") if place is None else place.address
    found = locate_ray(address, default_data_dir()) if address else locate_local_ray(default_data_dir())
    if found.settings is None and place is not None and place.settings and "RAY_AUTH_TOKEN" not in os.environ:
        return RayLocation(place.address, (*place.settings, *_settings_in_environment()))
    return found


def _replace_stand_in() -> None:
    """Join Ray after all: the program has imported it, and its first task would else start another one."""
    state = _state()
    with state.lock:
        if state.stand_in is not None:
            try:
                borrow_ray(state.stand_in.place)
            except TimeTierError as error:
                logger.warning("this program has not joined the Ray of its store: %s", error.message)
            else:
                state.stand_in = None  # its helper ends with the last handle of an actor


# ---------------------------------------------------------------- locations


def locate_local_ray(folder: Path) -> RayLocation:
    """Return the location of the local Ray of a data folder. Raises Unavailable when it does not run."""
    found = find_local_ray(folder)
    if found is None:
        raise Unavailable(
            f"no Ray address was given, and no local cluster is running in {folder}{remark_on_copy(folder)}: start "
            "one with `timetier up`, or set --address or RAY_ADDRESS"
        )
    return RayLocation(found.address, tuple(settings_of_local_ray(folder).items()))


def locate_ray(address: str, folder: Path) -> RayLocation:
    """Return the location of the Ray at an address; if that is the folder's local Ray, with its token."""
    found = find_local_ray(folder)
    if found is None or not any(_is_same(address, own) for own in (found.address, found.client_address)):
        return RayLocation(address)
    return RayLocation(address, tuple(settings_of_local_ray(folder).items()))


def _finder(place: RayLocation, folder: Path) -> Callable[[], RayLocation]:
    """Return a function that finds a Ray when it runs again. That of a data folder then has another address."""
    if locate_ray(place.address, folder).settings is not None:
        return lambda: locate_local_ray(folder)
    return lambda: place


def _is_same(address: str, own: str) -> bool:
    """Return whether `address` is `own`, an address of this machine, maybe under another name of the machine."""
    kind, _, place = address.rpartition("://")
    own_kind, _, own_place = own.rpartition("://")
    host, _, port = place.rpartition(":")
    return (kind, port) == (own_kind, own_place.rpartition(":")[2]) and _is_of_this_machine(host.strip("[]"))


def _is_of_this_machine(host: str) -> bool:
    try:
        family, kind, protocol, _, place = socket.getaddrinfo(host, 0, type=socket.SOCK_STREAM)[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.bind(place)  # possible only with an address of this machine
    except OSError:
        return False
    return True


def ray_location(namespace: str) -> RayLocation:
    """Return the location of the Ray in which the actors of a namespace are looked up, for another process."""
    other = _state().others.get(namespace) or _state().stand_in
    settings = _borrowed_settings() or _settings_in_environment()
    if other is None:
        return RayLocation(address_of_ray(), settings)
    return RayLocation(other.place.address, settings if other.place.settings is None else other.place.settings)


def address_of_ray() -> str:
    """Return the address of the Ray that this process, or the one it was forked from, is connected to."""
    import ray

    if ray_internals.uses_client():
        return ray_internals.client_address()
    return str(ray.get_runtime_context().gcs_address)


# ---------------------------------------------------------------- actors


def relayed_ray(namespace: str) -> RelayedRay | None:
    """Return the other Ray in which the actors of a namespace are looked up; None for that of this process."""
    return _state().others.get(namespace)


def use_relayed_ray(namespace: str, other: RelayedRay) -> None:
    """Look up the actors of a namespace in another Ray from now on, unless one is known for it already."""
    with _state().lock:
        if _state().others.setdefault(namespace, other) is not other:
            other.close()  # another thread was faster


def lost_ray_finder(address: str | None) -> Callable[[], RayLocation] | None:
    """Return a function that finds the Ray that this process was connected to, when it runs again.

    None if this process was connected to another Ray than that at `address`, or to none.
    """
    return _state().find_again if address is None or address in _state().names else None


def get_actor(name: str, namespace: str) -> Any:
    """Return the handle of a named actor, for calls by `ray_future`.

    Blocks. Raises ValueError if there is no such actor, or this process is not connected.
    """
    with _state().refcount.held():
        return _get_actor(name, namespace)


def _get_actor(name: str, namespace: str) -> Any:
    other = _state().others.get(namespace) or _state().stand_in
    if other is None and inherits_ray():
        raise ValueError("this process was forked, and has not reconnected since")
    if other is None and _state().find_again is not None and has_lost_ray():
        other = _relay_to_successor(namespace)
    if other is not None:
        return other.relay().get_actor(name, namespace)
    return own_actor(name, namespace)


def own_actor(name: str, namespace: str) -> Any:
    """Like `get_actor`, in the Ray that this very process has joined."""
    if not is_connected():
        raise ValueError("this process is not connected to Ray; call ray.init first")
    import ray

    handle = ray.get_actor(name, namespace=namespace)
    return ray_internals.ClientHandle(handle) if ray_internals.uses_client() else handle


def has_lost_ray() -> bool:
    """Return whether the Ray that this process was connected to has ended. This process can't connect to it again."""
    if "ray" not in sys.modules:
        return False
    if ray_internals.has_lost_client():
        return True
    raylet = None if ray_internals.uses_client() else ray_internals.raylet_socket()
    if raylet is None:
        return False
    try:
        with socket.socket(socket.AF_UNIX) as probe:
            probe.settimeout(_PROBE_S)
            probe.connect(raylet)
    except (ConnectionRefusedError, FileNotFoundError):
        return True
    except OSError:
        pass  # it is busy
    return False


def _relay_to_successor(namespace: str) -> RelayedRay:
    """Look up the actors of a namespace in the Ray that has taken the place of the lost one. Raises Unavailable."""
    state = _state()
    with state.lock:
        if namespace not in state.others and state.find_again is not None:
            state.others[namespace] = RelayedRay(state.find_again, state.names)
    return state.others[namespace]


def _cannot_connect(where: str, error: Exception) -> Unavailable:
    lines = [line.strip() for line in str(error).splitlines() if line.strip()] or [type(error).__name__]
    if any("Version mismatch" in line for line in lines):  # the cluster's versions, and then this process's
        reason = " ".join(lines[max(at for at, line in enumerate(lines) if "Version mismatch" in line) :])
    else:  # Ray Client appends a traceback of the server to the first line; the last line has the cause
        reason = lines[0] if len(lines) == 1 else f"{lines[0]} {lines[-1]}"
    return Unavailable(f"can't connect to Ray at {where}: {reason}")


def _check_listening(address: str) -> None:
    """Raises Unavailable when nothing listens at `[ray://]HOST:PORT`: Ray itself would retry for minutes."""
    host, _, port = address.removeprefix("ray://").rpartition(":")
    if not host or not port.isdecimal():
        return  # another kind of address, which Ray handles
    try:
        socket.create_connection((host.strip("[]"), int(port)), timeout=_PROBE_S).close()
    except (OSError, OverflowError) as error:
        raise Unavailable(
            f"can't connect to Ray at {address}: {error}: check --address and RAY_ADDRESS, and whether that Ray runs"
        ) from None


def is_own_ray(address: str) -> bool:
    """Return whether the Ray at `address` can be the one that this process is connected to."""
    return _may_be_same_ray(address, address_of_ray())


def _may_be_same_ray(address: str, connected: str) -> bool:
    """Only ports are compared, since a host can have several names."""
    if address == "auto" or "://" in address or "://" in connected:
        return True
    return address.rpartition(":")[2] == connected.rpartition(":")[2]


def _already_connected(address: str, connected: str) -> InvalidRequest:
    return InvalidRequest(
        f"address={address!r}: this process is connected to the Ray at {connected}, and can use only one at a time: "
        "call ray.shutdown() first, or pass None"
    )


def is_ray_client() -> bool:
    """Return whether this very process is connected through Ray Client (`ray://`), whose calls may block."""
    return "ray" in sys.modules and not inherits_ray() and not has_stand_in() and ray_internals.uses_client()


def is_connected() -> bool:
    """Return whether Ray is connected. Does not import Ray, whose settings may have to be applied first."""
    if "ray" not in sys.modules:
        return False
    import ray

    return bool(ray.is_initialized())
