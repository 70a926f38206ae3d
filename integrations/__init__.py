"""Adapters for other frameworks, each an extra of the package. They use only the public API.

`langgraph.py`: a checkpointer, with `channel_versions.py` and `graph_pickling.py`. Its stored form is in
`checkpoint_items.py`; `shared_items.py` and `pieces.py` store once what checkpoints have in common.
`openai_agents.py`: a session. `common.py`: what both need.
"""
