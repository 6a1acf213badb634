{{/* The name of the Secret in which the chart writes the users, or nothing if it writes none. */}}
{{- define "wallaby.generatedUsers" -}}
{{- if not (or .Values.auth.open .Values.auth.secretName) -}}
{{ include "wallaby.name" . }}-generated-users
{{- end -}}
{{- end -}}

{{/*
Nothing, unless the release has an admin with a generated password. A release that was installed
without users keeps that admin until auth.users has its own.
*/}}
{{- define "wallaby.hasGeneratedAdmin" -}}
{{- with include "wallaby.generatedUsers" . -}}
{{- $isWanted := dig "data" "admin-password" "" (lookup "v1" "Secret" $.Release.Namespace .) -}}
{{- $set := lookup "apps/v1" "StatefulSet" $.Release.Namespace (include "wallaby.name" $) -}}
{{- $isWanted = or $isWanted (not (or $.Values.auth.users $.Release.IsUpgrade $set)) -}}
{{- range $.Values.auth.users -}}
{{- $isWanted = and $isWanted (ne .username "admin") -}}
{{- end -}}
{{- if $isWanted }}true{{ end -}}
{{- end -}}
{{- end -}}
