"""Adapters for other frameworks, each an extra of the package. They use only the public API.

`langgraph.py`: a checkpointer, whose stored form is in `checkpoint_items.py`. `openai_agents.py`: a session.
`common.py`: what both need.
"""
