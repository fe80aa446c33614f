{{- with .Values.backup }}
{{- if .follow }}
{{- $command := include "kvnode.backupCommand" . | fromJsonArray }}
{{- $command = concat $command (list "--follow" (printf "--keep=%s" .keep) "--listen-metrics=0.0.0.0:2381") -}}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "kvnode.metadata" (list $ "-archiver" "archiver") | nindent 2 }}
spec:
  replicas: {{ if $.Values.maintenance }}0{{ else }}1{{ end }}
  # Two archivers do no harm, but a claim may allow only one node. The new one continues from the
  # archive, so nothing is lost in between.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "kvnode.labels" (list $ "archiver") | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "kvnode.labels" (list $ "archiver") | nindent 8 }}
    spec:
      {{- include "kvnode.toolPod" (dict "root" $ "command" $command "serves" true) | nindent 6 }}
      {{- with $.Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
---
# For Prometheus.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvnode.metadata" (list $ "-archiver" "archiver") | nindent 2 }}
spec:
  clusterIP: None
  selector:
    {{- include "kvnode.labels" (list $ "archiver") | nindent 4 }}
  ports:
    - {name: metrics, port: 2381, targetPort: metrics}
{{- end }}
{{- end }}
