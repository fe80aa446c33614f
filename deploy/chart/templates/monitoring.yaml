{{- /* `with`, because `--reuse-values` from a chart without these settings leaves them unset. */}}
{{- with .Values.monitoring }}
{{- $metadata := include "kvnode.metadata" (list $ "" "monitoring") | fromYaml }}
{{- $_ := set $metadata "labels" (merge (dict) $metadata.labels (.labels | default dict)) }}
{{- if .podMonitor }}
---
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata: {{ toJson $metadata }}
spec:
  selector:
    matchLabels: {{ omit (include "kvnode.labels" (list $ "member") | fromYaml) "app.kubernetes.io/component" | toJson }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [member, archiver]}
  podMetricsEndpoints:
    - port: metrics
      relabelings:
        # The alerts need one job for each cluster, with "kvnode" in its name.
        - action: replace
          targetLabel: job
          replacement: kvnode/{{ $.Release.Namespace }}/{{ $.Release.Name }}
        # A new pod continues the series of the one that it replaces, or alerts on the increase of
        # a counter would miss it. Its address changes, and so does the name of the archiver's pod.
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_name]
          targetLabel: instance
        - action: replace
          sourceLabels: [__meta_kubernetes_pod_label_app_kubernetes_io_component]
          regex: archiver
          targetLabel: instance
          replacement: {{ $metadata.name }}-archiver
        - action: labeldrop
          regex: pod
{{- end }}
{{- if .prometheusRule }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{ toJson $metadata }}
spec:
  {{- $.Files.Get "alerts.yml" | nindent 2 }}
{{- end }}
{{- end }}
