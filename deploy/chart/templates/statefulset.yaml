{{- $name := include "kvnode.name" . }}
{{- $labels := include "kvnode.labels" (list . "member") | fromYaml | toJson }}
{{- $self := list . "$(POD_NAME)" }}
{{- $tls := .Values.tls }}
{{- $secrets := dict "server" $tls.serverSecret "client" $tls.clientSecret "peer" $tls.peerSecret "native" .Values.nativeSecret }}
{{- $founders := list }}
{{- range until (int .Values.members) }}
{{- $pod := printf "%s-%d" $name . }}
{{- $founders = append $founders (printf "%s=%s" $pod (include "kvnode.peerURL" (list $ $pod))) }}
{{- end -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "kvnode.metadata" (list . "" "member") | nindent 2 }}
spec:
  replicas: {{ if .Values.maintenance }}0{{ else }}{{ .Values.members }}{{ end }}
  serviceName: {{ $name }}-members
  # No member is ready without a quorum, so they must start together. Updates are still one by one.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "kvnode.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.antiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{ $labels }}
          {{- end }}
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
            - weight: 100
              podAffinityTerm:
                topologyKey: {{ . }}
                labelSelector:
                  matchLabels: {{ $labels }}
            {{- end }}
      containers:
        - {{ include "kvnode.container" . | indent 10 | trim }}
          command: [kvnode, serve]
          args:
            - --name=$(POD_NAME)
            - --data-dir={{ include "kvnode.dataDir" . }}
            - --auto-join
            - --founding-configmap={{ $name }}-founding
            - --initial-cluster={{ join "," $founders }}
            - --initial-advertise-peer-urls={{ include "kvnode.peerURL" $self }}
            - --advertise-client-urls={{ include "kvnode.clientURL" $self }}
            - --listen-client-urls={{ include "kvnode.clientScheme" . }}://0.0.0.0:2379
            - --listen-peer-urls={{ include "kvnode.peerScheme" . }}://0.0.0.0:2380
            - --listen-metrics-urls=http://0.0.0.0:2381
            {{- if $tls.serverSecret }}
            - --cert-file=/etc/kvnode/server/tls.crt
            - --key-file=/etc/kvnode/server/tls.key
            {{- if $tls.requireClientCertificates }}
            - --trusted-ca-file=/etc/kvnode/server/ca.crt
            - --client-cert-auth
            {{- end }}
            {{- end }}
            {{- if $tls.peerSecret }}
            - --peer-cert-file=/etc/kvnode/peer/tls.crt
            - --peer-key-file=/etc/kvnode/peer/tls.key
            - --peer-trusted-ca-file=/etc/kvnode/peer/ca.crt
            - --peer-client-cert-auth
            {{- if not (hasKey .Values.flags "peer-cert-allowed-cn") }}
            # Otherwise a client would count as a member, if one CA has signed both certificates.
            - --peer-cert-allowed-hostname={{ include "kvnode.host" (list . (printf "%s-0" $name)) }}
            {{- end }}
            {{- end }}
            {{- if .Values.nativeSecret }}
            - --listen-zmq-urls=tcp://0.0.0.0:2382
            - --zmq-key-file=/etc/kvnode/native/secret-key
            - --zmq-allowed-keys-file=/etc/kvnode/native/allowed-keys
            {{- else }}
            - --listen-zmq-urls=off
            {{- end }}
            {{- range $flag, $value := .Values.flags }}
            {{- /* Without toJson, a large number would get an exponent. */}}
            - {{ printf "--%s=%s" $flag (ternary $value (toJson $value) (kindIs "string" $value)) | quote }}
            {{- end }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            {{- include "kvnode.env" (list . (include "kvnode.clientURL" $self)) | nindent 12 }}
          ports:
            - {name: client, containerPort: 2379}
            - {name: peer, containerPort: 2380}
            - {name: metrics, containerPort: 2381}
            {{- if .Values.nativeSecret }}
            - {name: native, containerPort: 2382}
            {{- end }}
          # /livez passes as soon as a gateway runs, even without a quorum. But before that, a pod
          # may wait for the other pods or for the ConfigMap, and its ports are closed meanwhile.
          # A restart would not end that wait, so this probe has no time limit. The node itself
          # exits if its start makes no progress for 60 s.
          startupProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2147483647
          # This probe needs no quorum, so no member is restarted because of an outage.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 8
          # A learner is not ready, so updates and evictions wait until it can vote.
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/kvnode}
            {{- include "kvnode.mounts" $secrets | nindent 12 }}
      volumes:
        {{- include "kvnode.volumes" $secrets | nindent 8 }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        annotations:
          # The members store their peer URLs. This template is immutable, so the API server refuses
          # an upgrade that would change them.
          kvnode/peer-url: {{ include "kvnode.peerURL" (list . "POD") }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.storage.size }}
