{{- $name := include "wallaby.name" . }}
{{- $scheme := ternary "http" "https" (empty .Values.httpTLS.secretName) }}
# Gives each pod a DNS name, by which the nodes find each other before they are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-nodes
  labels:
    {{- include "wallaby.labels" . | nindent 4 }}
    app.kubernetes.io/component: nodes
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "wallaby.selector" . | nindent 4 }}
  ports:
    - {name: {{ $scheme }}, port: 4001, targetPort: http, protocol: TCP}
    - {name: raft, port: 4002, targetPort: raft, protocol: UDP}
{{- range $component, $suffix := dict "voter" "" "read-replica" "-read" }}
{{- if or (eq $component "voter") $.Values.readReplicas.count }}
---
# Routes clients to the pods that are ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}{{ $suffix }}
  labels: {{- include "wallaby.labels" $ | nindent 4 }}
  {{- with $.Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $.Values.service.type }}
  selector:
    {{- include "wallaby.selector" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $component }}
  ports:
    - {name: {{ $scheme }}, port: {{ $.Values.service.port }}, targetPort: http, protocol: TCP}
{{- end }}
{{- end }}
