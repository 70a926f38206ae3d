"""The actors that serve HTTP: gateways for applications, and the dashboard for operators.

`gateway_actor.py` runs `cluster/api/http/gateway/`, and `drain.py` ends it before its Pod goes. `dashboard.py` collects
what the pages of `cluster/operations/dashboard/` show, `dashboard_site.py` serves them, and `dashboard_access.py`
decides who may read them.
"""
