"""Certificates are tried before a node is restarted with them."""

from __future__ import annotations

from pathlib import Path

import pytest
from servers.tls_files import NAMED_PEM, TLS_PEM
from timetier.cluster.errors import ConfigError
from timetier.cluster.infra.transports.tls import Certificates
from timetier.cluster.model.config.model import NetworkConfig


def files(folder: Path, own: str, authorities: str, name: str | None = None) -> Certificates:
    node, ca = folder / "node.pem", folder / "ca.pem"
    node.write_text(own)
    ca.write_text(authorities)
    return Certificates(NetworkConfig(tls_cert=node, tls_key=node, tls_ca=ca, tls_name=name), "127.0.0.1")


def test_a_certificate_must_fit_its_authority_and_name(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"network\.tls_cert=.*self.signed"):
        files(tmp_path, TLS_PEM, NAMED_PEM).check(None)
    with pytest.raises(ConfigError, match="IP address mismatch"):
        files(tmp_path, NAMED_PEM, NAMED_PEM).check(None)


def test_a_further_authority_is_accepted_and_noticed(tmp_path: Path) -> None:
    running, renewed = files(tmp_path, TLS_PEM, TLS_PEM), files(tmp_path, TLS_PEM, TLS_PEM + NAMED_PEM)
    renewed.check(running)
    assert renewed.digest != running.digest


def test_running_nodes_must_accept_the_new_certificate_unless_theirs_is_of_no_use(tmp_path: Path) -> None:
    renewed = files(tmp_path, NAMED_PEM, NAMED_PEM, "timetier.test")
    with pytest.raises(ConfigError, match="refused by nodes and clients that are running"):
        renewed.check(files(tmp_path, TLS_PEM, TLS_PEM))
    renewed.check(files(tmp_path, TLS_PEM, NAMED_PEM))
