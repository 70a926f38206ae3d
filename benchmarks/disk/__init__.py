"""The mix on data that are ten times the caches, on the plain disk and on a cloud's, beside other stores.

`shape.py` has the data, the memory and the disks; `template.py` writes the data through each system, and keeps the
files. `run.py` starts the systems on copies, and has their clients (`worker.py`) run the slices. `report.py` computes
and shows the figures.
"""
