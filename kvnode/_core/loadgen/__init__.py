"""The work of `kvnode bench` for each request. kvnode/loadgen plans and reports it."""
