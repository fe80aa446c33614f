# For clients. It leads only to members that are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvnode.metadata" (list . "" "service") | nindent 2 }}
spec:
  selector:
    {{- include "kvnode.labels" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    {{- if .Values.nativeSecret }}
    - {name: native, port: 2382, targetPort: native}
    {{- end }}
---
# Gives each member a name. Members need these names before they are ready.
apiVersion: v1
kind: Service
metadata:
  {{- include "kvnode.metadata" (list . "-members" "member") | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "kvnode.labels" (list . "member") | nindent 4 }}
  ports:
    - {name: client, port: 2379, targetPort: client}
    - {name: peer, port: 2380, targetPort: peer}
    - {name: metrics, port: 2381, targetPort: metrics}
