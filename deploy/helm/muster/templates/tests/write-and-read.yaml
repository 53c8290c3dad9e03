{{- $name := include "muster.fullname" . }}
{{- $key := "muster-helm-test/$(POD_UID)" -}}
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-test
  {{- include "muster.metadata" . | nindent 2 }}
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  {{- include "muster.pod" . | nindent 2 }}
  restartPolicy: Never
  {{- /* The image has no shell, so an init container writes the key, and the main container reads it. */}}
  {{- range $kind, $args := dict "initContainers" (list "put" $key "hello" "--ttl=5m") "containers" (list "wait" (printf "key=%s=hello" $key)) }}
  {{ $kind }}:
    - name: {{ first $args }}
      {{- include "muster.container" $ | nindent 6 }}
      command: [/muster, "--endpoint={{ $name }}:2379", --no-discovery]
      args: {{ toJson $args }}
      resources:
        requests: {cpu: 10m, memory: 64Mi}
        limits: {memory: 64Mi}
      env:
        - name: POD_UID
          valueFrom: {fieldRef: {fieldPath: metadata.uid}}
      {{- if $.Values.auth.enabled }}
        - {name: MUSTER_SECRET, value: /secret/secret}
      volumeMounts:
        - {name: secret, mountPath: /secret, readOnly: true}
      {{- end }}
  {{- end }}
  {{- if .Values.auth.enabled }}
  volumes:
    {{- include "muster.secretVolume" . | nindent 4 }}
  {{- end }}
