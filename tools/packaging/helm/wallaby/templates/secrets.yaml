{{- $name := include "wallaby.name" . }}
{{- if not (or .Values.nodeTLS.secretName .Values.nodeTLS.clusterKeySecretName) }}
{{- $secret := printf "%s-generated-tls" $name }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "wallaby.labels" . | nindent 4 }}
type: kubernetes.io/tls
# `helm template` cannot look up the existing certificate and renders a new one. Applying that must
# fail, because nodes with different CAs reject each other.
immutable: true
data:
  {{- with lookup "v1" "Secret" .Release.Namespace $secret }}
  {{- toYaml .data | nindent 2 }}
  {{- else }}
  {{- /* The CA's key is discarded, so the certificate acts as a shared secret of the nodes. */}}
  {{- $ca := genCA (printf "%s CA" $name) 36500 }}
  {{- $node := genSignedCert $name nil (list $name) 36500 $ca }}
  ca.crt: {{ b64enc $ca.Cert }}
  tls.crt: {{ b64enc $node.Cert }}
  tls.key: {{ b64enc $node.Key }}
  {{- end }}
{{- end }}

{{- $secret := include "wallaby.generatedUsers" . }}
{{- if $secret }}
{{- $old := lookup "v1" "Secret" .Release.Namespace $secret }}
{{- $password := dig "data" "join-password" "" $old | b64dec | default (randAlphaNum 40) }}
{{- /* The user of the commands in a pod: `init` needs join and load, and the hook needs status. */}}
{{- $perms := list "join" "load" "status" }}
{{- $users := list (dict "username" "wallaby-node" "password" $password "perms" $perms) }}
{{- $admin := "" }}
{{- if include "wallaby.hasGeneratedAdmin" . }}
{{- $admin = dig "data" "admin-password" "" $old | b64dec | default (randAlphaNum 40) }}
{{- $users = append $users (dict "username" "admin" "password" $admin "perms" (list "all")) }}
{{- end }}
{{- /* The kubelet's probes have no credentials. */}}
{{- $anonymous := list "ready" }}
{{- range .Values.auth.users }}
{{- if eq .username "*" }}
{{- if hasKey . "databases" }}
{{- fail "auth.users: the user * cannot have databases, because the probes use it" }}
{{- end }}
{{- $anonymous = concat $anonymous .perms | uniq }}
{{- else }}
{{- $users = append $users . }}
{{- end }}
{{- end }}
{{- $users = append $users (dict "username" "*" "perms" $anonymous) }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $secret }}
  labels: {{- include "wallaby.labels" . | nindent 4 }}
data:
  users.json: {{ toJson $users | b64enc }}
  join-password: {{ b64enc $password }}
  {{- with $admin }}
  admin-password: {{ b64enc . }}
  {{- end }}
{{- end }}
