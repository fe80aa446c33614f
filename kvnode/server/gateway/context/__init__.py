"""What every part of a gateway works with. Start with `turns`, which schedules the gateway's work.

`links` connects the gateway to consensus and the applier. `cluster_view` and `database_view` show
it the cluster and the database, and `deadlines` decides until when it may pass a request on.
"""
