{{- /*
Going from five pods to three also restarts the other pods, so five members would lose their quorum.
Helm runs the hooks of the revision that it goes to. Maintenance stops all members anyway.
*/}}
{{- if and (eq (int .Values.members) 3) (not .Values.maintenance) }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "kvnode.metadata" (list . "-size-check" "size-check") | nindent 2 }}
  annotations:
    helm.sh/hook: pre-upgrade,pre-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
    helm.sh/hook-output-log-policy: hook-failed
spec:
  backoffLimit: 0
  ttlSecondsAfterFinished: 3600
  template:
    metadata:
      labels:
        {{- include "kvnode.labels" (list . "size-check") | nindent 8 }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      restartPolicy: Never
      automountServiceAccountToken: false
      containers:
        - {{ include "kvnode.container" . | indent 10 | trim }}
          command: [python3, -c, {{ .Files.Get "size_check.py" | toJson }}]
          args:
            {{- range until 5 }}
            - {{ include "kvnode.host" (list $ (printf "%s-%d" (include "kvnode.name" $) .)) }}:2381
            {{- end }}
          resources: {{ toJson .Values.backup.resources }}
{{- end }}
