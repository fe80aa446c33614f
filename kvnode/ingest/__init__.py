"""`kvnode import`: writes JSONL files and Kubernetes manifests to the store in batches."""

from kvnode.base.extras import need

need("import", "msgspec", "`kvnode import`")
