{{/* A StatefulSet's name has at most 52 characters, and that of the read replicas adds five. */}}
{{- define "wallaby.name" -}}
{{- $name := .Release.Name | replace "." "-" -}}
{{- if not (and (contains "wallaby" $name) (regexMatch "^[a-z]" $name)) -}}
{{- $name = printf "wallaby-%s" $name -}}
{{- end -}}
{{- if gt (len $name) 47 -}}
{{- $name = printf "%s-%s" (trunc 38 $name) (sha256sum $name | trunc 8) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{/* The DNS domain in which each pod has its name. */}}
{{- define "wallaby.domain" -}}
{{ include "wallaby.name" . }}-nodes.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{- define "wallaby.selector" -}}
app.kubernetes.io/name: wallaby
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "wallaby.labels" -}}
{{ include "wallaby.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
{{- end -}}

{{/* The value of --archive, or nothing if there is no archive. */}}
{{- define "wallaby.archive" -}}
{{- if .Values.archive.claimName -}}
file:///archive/{{ include "wallaby.name" . }}
{{- else if ne (.Values.archive.url | default "off") "off" -}}
{{ .Values.archive.url }}
{{- end -}}
{{- end -}}
