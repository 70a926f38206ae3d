"""The return of a replica that has lost its data.

Read `script.py` first: fence, copy, verify. A copy of a peer's files gives it a head start: `file_copy.py`, with
`engine_files.py`. `peer_agreement.py` says when the former database may go.
"""
