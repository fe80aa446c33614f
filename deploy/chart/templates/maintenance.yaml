{{- /*
These pods only sleep, and an operator types the command that changes data. So a rollback or a
repeated sync of these values can stop the cluster, but can't recover or restore it a second time.
*/}}
{{- range .Values.maintenance }}
{{- $member := printf "%s-%d" (include "kvnode.name" $) (int .) }}
{{- $url := include "kvnode.peerURL" (list $ $member) }}
{{- $flags := printf "--name=%s --data-dir=%s --initial-advertise-peer-urls=%s --founding-configmap=%s-founding" $member (include "kvnode.dataDir" $) $url (include "kvnode.name" $) }}
{{- $env := dict "MEMBER_FLAGS" $flags "BACKUPS" $.Values.backup.archive }}
---
apiVersion: v1
kind: Pod
metadata:
  {{- include "kvnode.metadata" (list $ (printf "-maintenance-%d" (int .)) "maintenance") | nindent 2 }}
spec:
  {{- include "kvnode.toolPod" (dict "root" $ "command" (list "sleep" "infinity") "env" $env "claim" (printf "data-%s" $member)) | nindent 2 }}
  terminationGracePeriodSeconds: 1    # as the first process, sleep ignores SIGTERM
{{- end }}
