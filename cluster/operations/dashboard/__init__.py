"""Content of the web pages for operators. No network and no Ray: the server is in `actors/web/`.

Read `pages.py` first. It, `tiers.py`, `activity.py`, `jobs.py` and `timeline.py` compute the values of each page, which
`rendering.py` puts into `templates/`. `history.py` keeps the figures over time, and `charts.py` draws them.
"""
