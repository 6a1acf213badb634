{{- /* A single voter has no redundancy for a budget to protect. */}}
{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.voters.count) 1) }}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "wallaby.name" . }}
  labels: {{- include "wallaby.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "wallaby.selector" . | nindent 6 }}
      app.kubernetes.io/component: voter
{{- end }}
