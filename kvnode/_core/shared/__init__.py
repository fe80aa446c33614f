"""What all processes share: codes, counters, metrics, rate-limited logs and the count of work.

One thread serves many clients, so a long job runs in *steps*, and pauses between them. A step is
measured in *units of work*. One unit is one move of a cursor, which takes about 100 ns. The *work
clock* advances with these units and with real time, so it also ends a step that waits for the disk.

A *meter* is a counter, gauge or histogram in shared memory. A *series* is one combination of a
metric's labels.

Read work.pyx first. For metrics, start with the table in metrics.py, and then read meters.pyx.
"""
