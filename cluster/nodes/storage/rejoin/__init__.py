"""The return of a replica that has lost its data.

Read `rejoiner.py` first, then `script.py`: fence, then copy. A copy of a peer's files is a head start:
`file_copy.py`, with `engine_files.py`. `former_databases.py` removes the old data, and `peer_agreement.py` says when
it may do so early.
"""
