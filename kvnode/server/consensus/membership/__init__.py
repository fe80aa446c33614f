"""Who belongs to the cluster, and how that changes. `membership` connects the parts."""
