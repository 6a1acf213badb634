{{- $name := include "wallaby.name" . }}
{{- $values := .Values }}
{{- $scheme := ternary "HTTP" "HTTPS" (empty $values.httpTLS.secretName) }}
{{- range $component, $role := dict "voter" $values.voters "read-replica" $values.readReplicas }}
{{- if $role.count }}
{{- $isVoter := eq $component "voter" }}
{{- /* Without a destination, the Secrets of the archive serve `init --copy`. */}}
{{- $archive := ternary $values.archive dict (and $isVoter (ne ($values.archive.url | default "") "off")) }}
{{- $stopWait := ternary (int $values.voters.stopWaitSeconds) 0 $isVoter }}
{{- /* The Secret of each directory in /etc/wallaby. */}}
{{- $secrets := dict
    "archive" $archive.keySecretName
    "auth" (or $values.auth.secretName (include "wallaby.generatedUsers" $))
    "http" $values.httpTLS.secretName
    "node" (or $values.nodeTLS.secretName $values.nodeTLS.clusterKeySecretName
      (print $name "-generated-tls")) }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}{{ ternary "" "-read" $isVoter }}
  labels: {{- include "wallaby.labels" $ | nindent 4 }}
spec:
  serviceName: {{ $name }}-nodes
  replicas: {{ $role.count }}
  # No pod is ready before `init`, which needs every voter, so they must start together.
  podManagementPolicy: Parallel
  # Before Kubernetes 1.37, this makes an update ignore pods that are down; see validate.yaml.
  selector:
    matchLabels:
      {{- include "wallaby.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  template:
    metadata:
      labels:
        {{- include "wallaby.labels" $ | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
        {{- with $values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      # A node exits within 9 seconds of SIGTERM, even if the disk hangs.
      terminationGracePeriodSeconds: {{ add 15 $stopWait }}
      automountServiceAccountToken: false
      enableServiceLinks: false
      {{- with $values.serviceAccountName }}
      serviceAccountName: {{ quote . }}
      {{- end }}
      {{- with $values.priorityClassName }}
      priorityClassName: {{ quote . }}
      {{- end }}
      {{- with $values.image.pullSecrets }}
      imagePullSecrets:
        {{- range . }}
        - name: {{ quote . }}
        {{- end }}
      {{- end }}
      securityContext: {{- toYaml $values.podSecurityContext | nindent 8 }}
      {{- range $key := list "nodeSelector" "tolerations" }}
      {{- with get $role $key }}
      {{ $key }}: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- end }}
      {{- $affinity := deepCopy ($role.affinity | default dict) }}
      {{- if dig "antiAffinity" "required" false $role }}
      {{- $labels := include "wallaby.selector" $ | fromYaml }}
      {{- $_ := set $labels "app.kubernetes.io/component" $component }}
      {{- $term := dict
          "topologyKey" $role.antiAffinity.topologyKey "labelSelector" (dict "matchLabels" $labels) }}
      {{- $anti := $affinity.podAntiAffinity | default dict }}
      {{- $required := "requiredDuringSchedulingIgnoredDuringExecution" }}
      {{- $_ = set $anti $required (append (get $anti $required | default list) $term) }}
      {{- $_ = set $affinity "podAntiAffinity" $anti }}
      {{- end }}
      {{- with $affinity }}
      affinity: {{- toYaml . | nindent 8 }}
      {{- end }}
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - topologyKey: {{ . }}
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "wallaby.selector" $ | nindent 14 }}
              app.kubernetes.io/component: {{ $component }}
        {{- end }}
      containers:
        - name: wallaby
          image: "{{ $values.image.repository }}:{{ or $values.image.tag $.Chart.AppVersion }}"
          imagePullPolicy: {{ $values.image.pullPolicy }}
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            # For commands in the pod. Kubernetes expands no variables in a hook's arguments.
            - name: WALLABY_HOST
              value: {{ lower $scheme }}://$(POD_NAME).{{ include "wallaby.domain" $ }}:4001
            {{- if and $isVoter $secrets.auth }}
            - name: JOIN_PASSWORD
              valueFrom:
                secretKeyRef: {name: {{ quote $secrets.auth }}, key: join-password}
            - {name: WALLABY_USER, value: "wallaby-node:$(JOIN_PASSWORD)"}
            {{- end }}
            {{- with $values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with $archive.credentialsSecretName }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          args:
            {{- include "wallaby.flags" (dict "isVoter" $isVoter "Release" $.Release "Values" $values) | nindent 12 }}
            {{- if $isVoter }}
            {{- include "wallaby.voterFlags" $ | nindent 12 }}
            {{- else }}
            - --raft-non-voter
            {{- end }}
            {{- range $role.extraArgs }}
            - {{ quote . }}
            {{- end }}
            - /data
          ports:
            - {name: http, containerPort: 4001, protocol: TCP}
            - {name: raft, containerPort: 4002, protocol: UDP}
          {{- if $stopWait }}
          # A ready pod may still lack replicas of named databases, so the next one waits for them.
          lifecycle:
            preStop:
              exec:
                command:
                  - /wallaby
                  - status
                  - --stop=.
                  - --wait-seconds={{ $stopWait }}
                  {{- if $secrets.http }}
                  - --ca-cert=/etc/wallaby/http/ca.crt
                  {{- end }}
          {{- end }}
          # Allows an hour for a start that has to verify or recover a large database.
          startupProbe:
            httpGet: {path: "/readyz?noleader", port: http, scheme: {{ $scheme }}}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 1800
          # Checks only that the process responds. A node may wait for `init`, or for a quorum.
          livenessProbe:
            httpGet: {path: "/readyz?noleader", port: http, scheme: {{ $scheme }}}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
          # Ready once the node has applied all writes that were committed before the probe.
          readinessProbe:
            httpGet: {path: "/readyz?sync&timeout=2s", port: http, scheme: {{ $scheme }}}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: {{- toYaml $role.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- range $directory, $secret := $secrets }}
            {{- if $secret }}
            - name: {{ $directory }}-secret
              mountPath: /etc/wallaby/{{ $directory }}
              readOnly: true
            {{- end }}
            {{- end }}
            {{- if $archive.claimName }}
            - {name: archive, mountPath: /archive}
            {{- end }}
            {{- with $values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        {{- range $directory, $secret := $secrets }}
        {{- if $secret }}
        - name: {{ $directory }}-secret
          # 256 is mode 0400; fsGroup adds read access for the group.
          secret: {secretName: {{ quote $secret }}, defaultMode: 256}
        {{- end }}
        {{- end }}
        {{- with $archive.claimName }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- with $values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ $values.persistence.size }}}
{{- end }}
{{- end }}
