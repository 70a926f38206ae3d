"""The gateway declares each private name of aiohttp and asyncio that it uses, and does not start without one."""

from __future__ import annotations

import ast
import asyncio
import asyncio.sslproto
import inspect
import tomllib
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from aiohttp import web
from servers.gateway import serve_gateway
from servers.tls_files import TLS_PEM
from timetier.cluster.api.http.gateway import aiohttp_internals, connections
from timetier.cluster.api.http.gateway.aiohttp_internals import OF_BODY, OF_PROTOCOL, SUPPORTED
from timetier.cluster.errors import ConfigError

ROOT = Path(__file__).parents[5]
OF_ASYNCIO = {"_get_app_transport", "_ssl_protocol", "_transport"}


def private_names(source: str, *, of_self: bool) -> set[str]:
    found = [node for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Attribute)]
    names = {node.attr for node in found if (ast.unparse(node.value) == "self") == of_self}
    names.discard("_replace")  # a public method of named tuples
    return {name for name in names if name.startswith("_") and not name.startswith("__")}


def remove_attribute(monkeypatch: pytest.MonkeyPatch, kind: Any, name: str) -> None:
    construct = kind.__init__

    def without_it(self: Any, *arguments: Any, **options: Any) -> None:
        construct(self, *arguments, **options)
        delattr(self, name)

    monkeypatch.setattr(kind, "__init__", without_it)


def test_the_declared_names_are_those_in_use() -> None:
    async def names_of_a_protocol() -> set[str]:
        handler: Any = None
        return set(dir(web.RequestHandler(web.Server(handler), loop=asyncio.get_running_loop())))

    in_subclass = private_names(inspect.getsource(connections.Connection), of_self=True)
    assert in_subclass & asyncio.run(names_of_a_protocol()) == set(OF_PROTOCOL)
    sources = [path.read_text() for path in Path(connections.__file__).parent.glob("*.py")]
    assert {name for source in sources for name in private_names(source, of_self=False)} == {*OF_BODY, *OF_ASYNCIO}
    assert private_names(inspect.getsource(aiohttp_internals.check_tls), of_self=False) == OF_ASYNCIO


def test_the_advice_names_the_versions_that_the_package_allows() -> None:
    assert f"aiohttp{SUPPORTED}" in tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]


@pytest.mark.parametrize(("kind", "name"), [(web.RequestHandler, "_messages"), (aiohttp.StreamReader, "_size")])
@pytest.mark.medium
def test_a_gateway_does_not_start_without_a_name(
    kind: Any, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remove_attribute(monkeypatch, kind, name)
    with pytest.raises(ConfigError, match=rf"{kind.__name__}\.{name} is missing: pip install"), serve_gateway(tmp_path):
        pass


@pytest.mark.parametrize(("kind", "name"), [("_SSLProtocolTransport", "_ssl_protocol"), ("SSLProtocol", "_transport")])
@pytest.mark.medium
def test_a_gateway_with_tls_does_not_start_without_a_name(
    kind: str, name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (pem := tmp_path / "tls.pem").write_text(TLS_PEM)
    remove_attribute(monkeypatch, getattr(asyncio.sslproto, kind), name)
    with (
        pytest.raises(ConfigError, match=f"can't serve TLS.*'{name}'"),
        serve_gateway(tmp_path, tls_cert=pem, tls_key=pem),
    ):
        pass
