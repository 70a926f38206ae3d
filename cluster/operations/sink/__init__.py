"""The sink: moves old rows from the storage tier to the cold tier, and collects garbage there.

Start with `script.py`, which lists the steps of a run, then `plan.py`, which says why evicting rows is safe.
`in_subtasks.py` takes these steps for all cold groups at once.

- Moving rows: `cohorts.py`, `bucket_scan.py`, `plan.py`, `merge.py`, `file_writer.py` with `file_batch.py`.
- Merging old windows: `window_merger.py` with `merge_policy.py`.
- Policies of tables: `horizons.py` (`retention`), `auto_delete.py` (`idle_after`, `keep_last`).
- Large values: `large_values.py`; for those of earlier releases `chunks/`.
- Removing data: `garbage.py` with `file_state.py`; `erasure.py` with `hidden_rows.py`.
- Shared by a run: `run.py`, `run_record.py` (epoch and fencing), `settings.py`, `report.py`, and the calls to nodes
  (`storage_calls.py`, `cold_calls.py`, and `object_calls.py`, which says what differs for an object store).
- `ownership.py`: which cluster may write and remove under a prefix in an object store.
- Other entry points: `block_moves.py` (rebalancing of the cold tier), `overdue.py` (for an alarm).
"""
