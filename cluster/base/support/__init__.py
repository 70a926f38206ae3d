"""Tools that know nothing of timelines, replicas or tiers. Of the store they import only `errors.py` and `status/`.

- Measuring: `counters.py`, `latencies.py`, `process_usage.py`, `folder_size.py`.
- Load: `admission.py` (limits on requests), `throttle.py` and `background_work.py`, `adaptive_timeout.py`.
- Background tasks: `task_runner.py`, `backoff.py`, `headway.py`.
- The process: `event_loop.py`, `shared_timer.py`, `garbage_collector.py`, `native_code.py`.
- Helper processes: `helper_process.py`, `helper_launcher.py`, `helper_frames.py`.
- Files: `durable_file.py`, `own_folder.py`, `system_entries.py`, `system_calls.py` (what differs on macOS).
- Pickles: `public_names.py`.
- Quorums: `majority.py`.
- Text: `formatting.py`, `iso_times.py`.
- Cells of files and frames: `arrow_cells.py`, `identifiers.py`.
"""
