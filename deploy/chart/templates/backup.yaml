{{- with .Values.backup }}
{{- if and .archive (not .follow) }}
{{- $command := append (include "kvnode.backupCommand" . | fromJsonArray) (printf "--keep-last=%d" (int .keepLast)) -}}
apiVersion: batch/v1
kind: CronJob
metadata:
  {{- include "kvnode.metadata" (list $ "-backup" "backup") | nindent 2 }}
spec:
  schedule: {{ quote .schedule }}
  suspend: {{ not (empty $.Values.maintenance) }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 3
      # A job that never ends would block all later ones.
      activeDeadlineSeconds: {{ int (.deadlineSeconds | default 7200) }}
      template:
        metadata:
          labels:
            {{- include "kvnode.labels" (list $ "backup") | nindent 12 }}
        spec:
          {{- include "kvnode.toolPod" (dict "root" $ "command" $command) | nindent 10 }}
{{- end }}
{{- end }}
