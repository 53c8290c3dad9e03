{{- $name := include "muster.fullname" . }}
{{- $namespace := .Release.Namespace }}
{{- $peers := printf "%s-peers.%s.svc.%s" $name $namespace .Values.clusterDomain }}
{{- $selector := dict "matchLabels" (include "muster.selectorLabels" . | fromYaml) }}
{{- $archive := .Values.archive }}

{{- /* These flags are variables, so that `kubectl exec` sees them. */}}
{{- $env := dict "MUSTER_METRICS_HTTP" "0.0.0.0:8052" "MUSTER_SHUTDOWN_DELAY" "3s" }}
{{- $hosts := list }}
{{- range $host := list $name (print $name "-peers") (print "$(POD)." $name "-peers") }}
  {{- $hosts = concat $hosts (list $host (print $host "." $namespace) (print $host "." $namespace ".svc") (print $host "." $namespace ".svc." $.Values.clusterDomain)) }}
{{- end }}
{{- $allowedHosts := concat $hosts (.Values.allowedHosts | default list) }}
{{- range .Values.auth.extraHosts }}
  {{- /* IPv6 addresses are no host names, and always allowed. */}}
  {{- $allowedHosts = contains ":" . | ternary $allowedHosts (append $allowedHosts .) }}
{{- end }}
{{- /* The chart cannot see whether a secret is enforced yet, so it always sets both lists. */}}
{{- $_ := set $env "MUSTER_ALLOWED_HOSTS" (join "," $allowedHosts) }}
{{- $_ := set $env "MUSTER_ALLOWED_NETWORKS" (join "," .Values.allowedNetworks) }}
{{- if .Values.ipv6 }}
  {{- $env = mergeOverwrite $env (dict "MUSTER_HTTP" "[::]:8050" "MUSTER_PEER" "[::]:8051" "MUSTER_METRICS_HTTP" "[::]:8052") }}
{{- end }}
{{- if .Values.auth.enabled }}
  {{- $_ := set $env "MUSTER_SECRET" "/secret/secret" }}
{{- end }}
{{- if or $archive.url $archive.existingClaim }}
  {{- $_ := set $env "MUSTER_ARCHIVE" ($archive.url | default "/archive") }}
  {{- $_ := set $env "MUSTER_RESTORE_IF_EMPTY" (toString $archive.restoreIfEmpty) }}
{{- end }}
{{- if $archive.existingCaSecret }}
  {{- $_ := set $env "AWS_CA_BUNDLE" "/archive-ca/ca.crt" }}
{{- end }}
{{- $overridden := list }}
{{- range .Values.extraEnv }}
  {{- $overridden = append $overridden .name }}
{{- end -}}

apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "muster.metadata" . | nindent 2 }}
  annotations:
    muster/replica-count: {{ .Values.replicaCount | quote }}
spec:
  replicas: {{ .Values.stopped | ternary 0 .Values.replicaCount }}
  serviceName: {{ $name }}-peers
  # No pod is ready without a quorum, so the pods must start together.
  podManagementPolicy: Parallel
  selector: {{ toJson $selector }}
  template:
    metadata:
      labels:
        {{- include "muster.selectorLabels" . | nindent 8 }}
        app.kubernetes.io/instance: {{ .Release.Name | quote }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "muster.pod" . | nindent 6 }}
      affinity:
        {{- range $kind, $rules := .Values.affinity }}
        {{ $kind }}: {{ toJson $rules }}
        {{- end }}
        {{- if not (hasKey .Values.affinity "podAntiAffinity") }}
        {{- $term := dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $selector }}
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "hard" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - {{ toJson $term }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {{ toJson $term }}
          {{- end }}
        {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: {{ eq .Values.zoneSpread "hard" | ternary "DoNotSchedule" "ScheduleAnyway" }}
          labelSelector: {{ toJson $selector }}
      containers:
        - name: node
          {{- include "muster.container" . | nindent 10 }}
          args:
            - --data-dir=/data/{{ .Values.persistence.directory }}
            # The kubelet writes this name into /etc/hosts, so the node learns its new address without DNS.
            - --advertise=$(POD).{{ $peers }}
            {{- if gt (int .Values.replicaCount) 1 }}
            # The last name resolves to all pods, so that empty pods find any survivor before they bootstrap a cluster.
            - --join={{ range until 3 }}{{ $name }}-{{ . }}.{{ $peers }}:8051,{{ end }}{{ $peers }}:8051
            {{- end }}
            {{- if .Values.holdVersion }}
            - --hold-version
            {{- end }}
            {{- if .Values.auth.enabled }}
            - --tls-name={{ join "," $hosts }}
            {{- range .Values.auth.extraHosts }}
            - {{ print "--tls-name=" . | quote }}
            {{- end }}
            {{- end }}
          env:
            - name: POD
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            {{- if not (has "MUSTER_ZONE" $overridden) }}
            # Kubernetes copies this label from the host. Older versions do not, and each node is then its own zone.
            - name: MUSTER_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- end }}
            {{- range $variable, $value := $env }}
            {{- if not (has $variable $overridden) }}
            - {name: {{ $variable }}, value: {{ quote $value }}}
            {{- end }}
            {{- end }}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $archive.existingSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          ports:
            - {name: client, containerPort: 8050}
            - {name: peer, containerPort: 8051}
            - {name: gossip, containerPort: 8051, protocol: UDP}
            - {name: metrics, containerPort: 8052}
          # /livez responds while the node is still opening its data.
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          # /livez does not depend on a leader, so a lost quorum restarts no pod.
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # First the Service drops the pod. Then, during the shutdown delay, the node closes its connections.
            preStop:
              sleep: {seconds: 3}
          resources: {{ toJson .Values.resources }}
          volumeMounts:
            - {name: data, mountPath: /data}
            {{- if .Values.auth.enabled }}
            - {name: secret, mountPath: /secret, readOnly: true}
            {{- end }}
            {{- if $archive.existingCaSecret }}
            - {name: archive-ca, mountPath: /archive-ca, readOnly: true}
            {{- end }}
            {{- if $archive.existingClaim }}
            - {name: archive, mountPath: /archive}
            {{- end }}
      volumes:
        {{- if .Values.auth.enabled }}
        {{- include "muster.secretVolume" . | nindent 8 }}
        {{- end }}
        {{- with $archive.existingCaSecret }}
        - name: archive-ca
          secret: {secretName: {{ quote . }}, items: [{key: ca.crt, path: ca.crt}]}
        {{- end }}
        {{- with $archive.existingClaim }}
        - name: archive
          persistentVolumeClaim: {claimName: {{ quote . }}}
        {{- end }}
        {{- if not .Values.persistence.enabled }}
        - name: data
          emptyDir: {}
        {{- end }}
  {{- if .Values.persistence.enabled }}
  # Kubernetes keeps these claims when pods are removed or the chart is uninstalled.
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests:
            storage: {{ .Values.persistence.size }}
  {{- end }}
