"""The dashboard with a certificate."""

from __future__ import annotations

import asyncio
import ssl
import subprocess

import aiohttp
import pytest
from timetier.actors.web.dashboard_site import DashboardSite
from timetier.cluster.api.http.gateway.tls import Certificate
from timetier.cluster.errors import ConfigError
from timetier.cluster.model.config.model import DashboardConfig

TOKEN = "0123456789abcdef0123456789abcdef"
NEW = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=d -keyout d.key -out d.pem"


@pytest.mark.long
def test_it_speaks_only_tls_and_takes_a_renewed_certificate(tmp_path):
    config = DashboardConfig(tls_cert=tmp_path / "d.pem", tls_key=tmp_path / "d.key")
    with pytest.raises(ConfigError, match=r"dashboard\.tls_cert"):
        Certificate(config, "dashboard")

    def renew():
        command = [*NEW.split(), "-addext", "subjectAltName=IP:127.0.0.1"]
        subprocess.run(command, cwd=tmp_path, check=True, capture_output=True)
        return ssl.create_default_context(cafile=config.tls_cert)

    async def log_in(url, trusted):
        async with aiohttp.request("GET", url, allow_redirects=False, ssl=trusted) as answer:
            return answer.status, [bool(cookie["secure"]) for cookie in answer.cookies.values()]

    async def content(request):
        return {}

    async def run():
        trusted, site = renew(), DashboardSite(TOKEN, {"/": ("overview.html", content)})
        port = await site.start("127.0.0.1", 0, Certificate(config, "dashboard").renewing_context())
        page = f"127.0.0.1:{port}/?token={TOKEN}"
        try:
            assert await log_in(f"https://{page}", trusted) == (303, [True])
            assert await log_in(f"https://{page}", renew()) == (303, [True])
            with pytest.raises(aiohttp.ClientError):
                await log_in(f"http://{page}", True)
        finally:
            await site.stop()

    asyncio.run(run())
