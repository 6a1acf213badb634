{{- $monitor := .Values.serviceMonitor }}
{{- if $monitor.enabled }}
{{- $name := include "wallaby.name" . }}
{{- $scheme := ternary "http" "https" (empty .Values.httpTLS.secretName) }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  {{- $labels := include "wallaby.labels" . | fromYaml }}
  labels: {{- merge $labels ($monitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  # The alerting rules expect the job `wallaby`.
  jobLabel: app.kubernetes.io/name
  # Only the headless Service lists each pod exactly once, whether or not it is ready.
  selector:
    matchLabels:
      {{- include "wallaby.selector" . | nindent 6 }}
      app.kubernetes.io/component: nodes
  endpoints:
    - port: {{ $scheme }}
      scheme: {{ $scheme }}
      path: /metrics
      interval: {{ $monitor.interval }}
      {{- with $monitor.basicAuthSecretName }}
      basicAuth:
        username: {name: {{ quote . }}, key: username}
        password: {name: {{ quote . }}, key: password}
      {{- end }}
      {{- if .Values.httpTLS.secretName }}
      {{- /* Prometheus connects to the pod's IP address, which the certificate does not have. */}}
      {{- $server := dict "serverName" (printf "%s.%s.svc" $name .Release.Namespace) }}
      tlsConfig: {{- mergeOverwrite $server ($monitor.tlsConfig | default dict) | toYaml | nindent 8 }}
      {{- end }}
{{- end }}
