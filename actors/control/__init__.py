"""Operating a cluster: what the commands `up`, `down`, `status`, `scale` and `dashboard` do. Read `launch.py` first.

From the top down, each importing only later ones:

- commands: `upgrade.py`, `restart.py`, `launch.py`, `scale.py`, `scale_cold.py`, `rebuild.py`, `gateways.py`;
- actors that work in the background: `autoscaler.py`, `bucket_mover.py`, `block_mover.py`, `dashboard.py`,
  `gateway_actor.py`;
- `status.py` collects the actors' reports, `alarms.py` derives the alarms from them (add a new alarm there), and
  `availability.py` which calls can be served;
- shared steps: `node_lifecycle.py`, `actor_calls.py`.
"""
