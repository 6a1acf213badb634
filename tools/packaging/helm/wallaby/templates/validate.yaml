{{/* Rejects combinations of values, with better messages than values.schema.json can give. */}}

{{- with .Values.nodeTLS }}
{{- if and .secretName .clusterKeySecretName }}
{{- fail "nodeTLS.secretName and nodeTLS.clusterKeySecretName are alternatives; set only one" }}
{{- end }}
{{- if and .commonName (not .secretName) }}
{{- fail "nodeTLS.commonName applies to your own certificates; also set nodeTLS.secretName" }}
{{- end }}
{{- end }}

{{- if and .Values.auth.users .Values.auth.secretName }}
{{- fail "auth.users and auth.secretName are alternatives; set only one" }}
{{- end }}
{{- if or .Values.auth.users .Values.auth.secretName }}
{{- if .Values.auth.open }}
{{- fail "auth.open and users in auth.users or auth.secretName are alternatives; set only one" }}
{{- end }}
{{- else if not (or .Values.auth.open (include "wallaby.hasGeneratedAdmin" .)) }}
{{- /* A new password would lock out the clients that the release already has. */}}
{{- fail (print "this upgrade has no users; set auth.users or auth.secretName, or set auth.open=true "
    "to give every client full access. A dry run needs --dry-run=server to find a generated admin") }}
{{- end }}
{{- $seen := dict }}
{{- range .Values.auth.users }}
{{- $user := printf "auth.users: the user %q" .username }}
{{- if eq .username "wallaby-node" }}
{{- fail (print $user " is reserved for the nodes; choose another name") }}
{{- else if hasKey $seen .username }}
{{- fail (print $user " is listed twice; merge the entries") }}
{{- else if and (ne .username "*") (not .password) }}
{{- fail (print $user " has no password; create one with `wallaby hash-password`") }}
{{- end }}
{{- $_ := set $seen .username true }}
{{- end }}

{{- with .Values.archive }}
{{- $url := .url | default "" }}
{{- if and $url .claimName }}
{{- fail "archive.url and archive.claimName are alternatives; set only one" }}
{{- else if not (regexMatch "^(|off|(s3|gs|az)://.+)$" $url) }}
{{- fail "archive.url must start with s3://, gs:// or az://; for a volume, set archive.claimName" }}
{{- else if regexMatch "^[a-z0-9]+://[^/]*@" $url }}
{{- fail "archive.url must not contain credentials; use archive.credentialsSecretName" }}
{{- end }}
{{- end }}

{{- $own := include "wallaby.labels" . | fromYaml }}
{{- range $label, $_ := .Values.podLabels }}
{{- if or (hasKey $own $label) (eq $label "app.kubernetes.io/component") }}
{{- fail (printf "podLabels must not contain %s, which the chart sets" $label) }}
{{- end }}
{{- end }}

{{- if and .Values.serviceMonitor.enabled (include "wallaby.generatedUsers" .) }}
{{- $canScrape := .Values.serviceMonitor.basicAuthSecretName }}
{{- range .Values.auth.users }}
{{- $canScrape = or $canScrape (and (eq .username "*") (or (has "status" .perms) (has "all" .perms))) }}
{{- end }}
{{- if not $canScrape }}
{{- fail "/metrics needs the permission status; set serviceMonitor.basicAuthSecretName" }}
{{- end }}
{{- end }}

{{- /* Kubernetes stops a pod whose hook fails, so a hook that cannot work would protect nothing. */}}
{{- if .Values.voters.stopWaitSeconds }}
{{- $otherwise := ", which the preStop hook needs; add it, or set voters.stopWaitSeconds=0" }}
{{- with .Values.httpTLS.secretName }}
{{- with lookup "v1" "Secret" $.Release.Namespace . }}
{{- if not (dig "data" "ca.crt" "" .) }}
{{- fail (print "the Secret of httpTLS lacks ca.crt" $otherwise) }}
{{- end }}
{{- end }}
{{- end }}
{{- with .Values.auth.secretName }}
{{- with lookup "v1" "Secret" $.Release.Namespace . }}
{{- $perms := list }}
{{- range dig "data" "users.json" "" . | b64dec | fromJsonArray }}
{{- if has .username (list "wallaby-node" "*") }}
{{- $perms = concat $perms (.perms | default list) }}
{{- end }}
{{- end }}
{{- if not (or (has "status" $perms) (has "all" $perms)) }}
{{- fail (print "the user wallaby-node lacks the permission status" $otherwise) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{- $managed := dict
    "cluster-name" "use clusterName"
    "archive|archive-keep|archive-key|auto-restore" "use the values under `archive`"
    "auth|auth-generate|join-as.*" "use the values under `auth`"
    "http-cert|http-key" "use httpTLS.secretName"
    "cluster-key|insecure-cluster|node-(cert|key|ca-cert|no-verify|verify-(client|common-name))"
      "use the values under `nodeTLS`"
    "node-id|(http|raft)(-adv)?-addr|join|rejoin|bootstrap-expect|disco-.*|raft-non-voter"
      "the chart sets the identity, addresses and role of each node"
    "http-verify-client" "the kubelet's probes cannot present a client certificate"
    "raft-cluster-remove-shutdown" "each restart of a pod would shrink the cluster" }}
{{- range $role := list "voters" "readReplicas" }}
{{- range $flag := (get $.Values $role).extraArgs }}
{{- if not (hasPrefix "-" $flag) }}
{{- fail (printf "%s.extraArgs: %q is not a flag; write each as --name=value" $role $flag) }}
{{- end }}
{{- range $names, $remedy := $managed }}
{{- if regexMatch (printf "^--?(%s)(=|$)" $names) $flag }}
{{- fail (printf "%s.extraArgs must not contain %s: %s" $role $flag $remedy) }}
{{- end }}
{{- end }}
{{- end }}
{{- end }}

{{/* A deleted pod remains a member, so deleting voters can cost the cluster its quorum. */}}
{{- $count := int .Values.voters.count }}
{{- with lookup "apps/v1" "StatefulSet" .Release.Namespace (include "wallaby.name" .) }}
{{- if and (lt $count (int .spec.replicas)) (ne $count (int $.Values.voters.confirmScaleDownTo)) }}
{{- fail (print "lowering voters.count from " .spec.replicas " to " $count " can cost the quorum; "
    "first run `wallaby members remove` for each pod from " .metadata.name "-" $count " upward, "
    "then set voters.confirmScaleDownTo=" $count) }}
{{- end }}

{{- /*
A rolling update deletes the pod with the highest number first, whatever the state of the others.
That is safe if this pod is the one that is down, and cannot do harm if the quorum is already lost.
*/}}
{{- $set := .metadata.name }}
{{- $kept := int (min $count .spec.replicas) }}
{{- $down := list }}
{{- range until $kept }}
{{- $name := printf "%s-%d" $set . }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $name }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- $isReady = or $isReady (and (eq .type "Ready") (eq .status "True")) }}
{{- end }}
{{- if or (not $isReady) (dig "metadata" "deletionTimestamp" "" $pod) }}
{{- $down = append $down $name }}
{{- end }}
{{- end }}
{{- $others := without $down (printf "%s-%d" $set (sub $count 1)) }}
{{- if and $others (lt (mul 2 (len $down)) $kept) (not $.Values.voters.allowUnsafeUpgrade) }}
{{- fail (print "an upgrade would restart another voter while " (join ", " $others) " is not ready, "
    "which can cost the quorum; repair that pod first, or set voters.allowUnsafeUpgrade=true") }}
{{- end }}
{{- end }}
