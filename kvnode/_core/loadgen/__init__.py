"""The work of `kvnode bench` for each request. Python: loadgen."""
