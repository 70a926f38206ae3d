"""Servers on 127.0.0.1 for tests to call: object stores, both mock and real, Prometheus, proxies; TLS certificates."""
