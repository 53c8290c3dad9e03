{{/* Kubernetes derives a label from a StatefulSet's name, which limits that name to 52 characters. */}}
{{- define "muster.fullname" -}}
{{- $name := .Values.nameOverride | default .Chart.Name }}
{{- $qualified := contains $name .Release.Name | ternary .Release.Name (printf "%s-%s" .Release.Name $name) }}
{{- .Values.fullnameOverride | default $qualified | trunc 52 | trimSuffix "-" }}
{{- end }}

{{- define "muster.selectorLabels" -}}
app.kubernetes.io/name: {{ include "muster.fullname" . }}
app.kubernetes.io/component: node
{{- end }}

{{- define "muster.labels" -}}
app.kubernetes.io/name: {{ include "muster.fullname" . }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end }}

{{/* The namespace and the labels of an object. More labels may follow. */}}
{{- define "muster.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "muster.labels" . | nindent 2 }}
{{- end }}

{{/* What the nodes' pods and the test pod have in common. It satisfies the Pod Security Standard "restricted". */}}
{{- define "muster.pod" -}}
automountServiceAccountToken: false
# Service links would add MUSTER_* variables, which Muster reads as flags.
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- range $name, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "serviceAccountName" "tolerations" }}
{{- if $value }}
{{ $name }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- end }}

{{- define "muster.container" -}}
image: {{ printf "%s:%s" .Values.image.repository (.Values.image.tag | default .Chart.AppVersion) | quote }}
imagePullPolicy: {{ .Values.image.pullPolicy }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- define "muster.secretVolume" -}}
- name: secret
  secret:
    secretName: {{ .Values.existingSecret | quote }}
    items: [{key: secret, path: secret}]
    defaultMode: 0440
{{- end }}
