{{- /* Refuses invalid and unsafe combinations of values. This file renders nothing. */}}
{{- $name := include "muster.fullname" . }}
{{- $replicas := int .Values.replicaCount }}
{{- $archive := .Values.archive }}

{{- if and .Values.auth.enabled (not .Values.existingSecret) }}
  {{- fail "existingSecret is required. Create it with `muster secret new secret && kubectl create secret generic muster-secret --from-file=secret`, and keep a copy of the file. For a fully open cluster, set auth.enabled=false" }}
{{- end }}
{{- if and .Values.existingSecret (not .Values.auth.enabled) }}
  {{- fail "with auth.enabled=false, the cluster is fully open, and existingSecret would protect nothing; set auth.enabled=true, or remove existingSecret" }}
{{- end }}
{{- if not (and (regexMatch "^[a-z]([a-z0-9-]*[a-z0-9])?$" $name) (eq (toYaml $name) $name)) }}
  {{- fail (printf "%q is not a valid name for a Service; set fullnameOverride" $name) }}
{{- end }}
{{- if and (lt $replicas 3) (ne $replicas 1) }}
  {{- fail "replicaCount must be at least 3 to tolerate a failure, or 1 for development. To stop all pods, set stopped=true" }}
{{- end }}
{{- if and .Values.auth.extraHosts (not .Values.auth.enabled) }}
  {{- fail "auth.extraHosts needs auth.enabled" }}
{{- end }}
{{- if and $archive.url $archive.existingClaim }}
  {{- fail "set either archive.url or archive.existingClaim, but not both" }}
{{- end }}
{{- if and (or $archive.restoreIfEmpty $archive.existingSecret $archive.existingCaSecret) (not (or $archive.url $archive.existingClaim)) }}
  {{- fail "the archive needs archive.url or archive.existingClaim" }}
{{- end }}
{{- if not (or .Values.persistence.enabled $archive.restoreIfEmpty) }}
  {{- fail "with persistence.enabled=false, a restart of all pods would lose the data; configure an archive, and set archive.restoreIfEmpty=true. Even then, the ring loses all writes since it was last saved" }}
{{- end }}
{{- if and .Values.stopped (not .Values.persistence.enabled) }}
  {{- fail "with persistence.enabled=false, stopped=true would delete the data" }}
{{- end }}
{{- if and .Values.metrics.prometheusRule.enabled (not .Values.metrics.serviceMonitor.enabled) }}
  {{- fail "metrics.prometheusRule needs metrics.serviceMonitor, which labels the series that the rules select" }}
{{- end }}
{{- range .Values.extraEnv }}
  {{- if regexMatch "^MUSTER_(NAME|DATA_DIR|HTTP|PEER|JOIN|ADVERTISE|BOOTSTRAP_EXPECT|LEAVE_ON_STOP|SECRET|ARCHIVE)$" .name }}
    {{- fail (printf "extraEnv must not set %s, because the chart depends on that flag" .name) }}
  {{- end }}
{{- end }}

{{- /* The remaining checks compare the values with the running cluster, which `helm template` cannot see. */}}
{{- $live := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $size := dig "metadata" "annotations" "muster/replica-count" 0 $live | max (dig "spec" "replicas" 0 $live) }}
{{- $isServing := ge (dig "status" "readyReplicas" 0 $live | int) $replicas }}
{{- /* Always check the first surplus pod, because its volume outlives the StatefulSet of an uninstalled release. */}}
{{- range $ordinal := untilStep $replicas (add1 $replicas | max $size | int) 1 }}
  {{- $pod := printf "%s-%d" $name $ordinal }}
  {{- $container := lookup "v1" "Pod" $.Release.Namespace $pod | dig "status" "containerStatuses" (list dict) | first }}
  {{- $volume := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace (print "data-" $pod) | dig "spec" "volumeName" "" }}
  {{- $mayHaveData := or $container.ready (and $volume (or (not $live) (lt $ordinal $size))) }}
  {{- /* A node that has left keeps running next to the ready pods, but is never ready itself. */}}
  {{- $hasLeft := and $isServing $container.started (not $container.ready) }}
  {{- if and $mayHaveData (not $hasLeft) }}
    {{- fail (printf "%s may still have data, so replicaCount=%d is too low. To shrink a running cluster, run `kubectl -n %s exec %s-0 -- /muster cluster retire %s`, and wait until only the remaining pods are ready" $pod $replicas $.Release.Namespace $name $pod) }}
  {{- end }}
{{- end }}
{{- with $live }}
  {{- $keepsDirectory := has (print "--data-dir=/data/" $.Values.persistence.directory) (first .spec.template.spec.containers).args }}
  {{- if and .spec.replicas (not $keepsDirectory) }}
    {{- fail "persistence.directory differs from that of the running pods. Keep its current value, or set stopped=true first if this is a restore" }}
  {{- end }}
{{- end }}
