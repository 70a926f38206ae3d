"""A process to kill: a cluster with a gateway, whose port and token it prints. Arguments: folder, origin, token's name.

A line of its input is a port, at which it serves one more gateway for that origin, or the name of a token to revoke.
"""

from __future__ import annotations

import sys
from contextlib import ExitStack
from pathlib import Path

from servers.gateway import gateway_of, serve_gateway
from timetier.cluster.api.http.gateway.rights import VERBS
from timetier.cluster.api.http.gateway.tokens import revoke_token

if __name__ == "__main__":
    folder, origin, name = sys.argv[1:]
    with serve_gateway(Path(folder)) as first, ExitStack() as stack:
        print(first.port, first.new_token(name=name, verbs=(*VERBS, "issue")), flush=True)
        for line in map(str.strip, sys.stdin):
            if line.isdigit():
                other = stack.enter_context(gateway_of(first.tiers, port=int(line), cors_origins=[origin]))
                print(other.port, flush=True)
            else:
                first.run(revoke_token(first.store, line))
