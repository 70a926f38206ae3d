"""Migration of the values that release 0.2 stored in chunks (`layout.py`) to large values.

A reader that meets one converts it (`conversion.py`). So does the job in `sink/chunks/`, for the timelines in
`notes.py`. `joining.py` puts chunks together that come from an old export or backup.
"""
