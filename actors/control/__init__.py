"""What operators do to a cluster: start, stop, resize, restart and upgrade it. These functions run in a command.

Read `launch.py` first.

- Resizing: `scale.py`, `scale_cold.py`, `gateways.py`. `rebuild.py` refills a cold node.
- While it serves: `restart.py` (by `restart_waves.py` and `restart_rules.py`), `upgrade.py`, `rotation.py`, all under
  `change_lock.py`.
- Checks before a change: `environment_check.py`, `running_config.py`, `policy_changes.py`.
"""
