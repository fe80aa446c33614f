apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  {{- include "kvnode.metadata" (list . "" "member") | nindent 2 }}
spec:
  # Five members then survive a failure while one of them is evicted.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "kvnode.labels" (list . "member") | nindent 6 }}
