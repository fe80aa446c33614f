{{- if .Values.networkPolicy }}
{{- $members := include "kvnode.labels" (list . "member") | fromYaml | toJson }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  {{- include "kvnode.metadata" (list . "" "member") | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{ $members }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{ $members }}
      ports:
        - {port: 2380}
    # Some network plugins ignore endPort, so kvnode's own ports are listed one by one.
    - ports:
        - {port: 1, endPort: 2378}
        - {port: 2379}
        - {port: 2381}
        - {port: 2382}
        - {port: 2383, endPort: 65535}
{{- end }}
