{{- $name := include "muster.fullname" . }}
{{- $job := printf "%s/%s" .Release.Namespace $name }}
{{- $labels := merge (include "muster.labels" . | fromYaml) .Values.metrics.labels }}
{{- if .Values.metrics.serviceMonitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  selector:
    matchLabels:
      {{- include "muster.selectorLabels" . | nindent 6 }}
  endpoints:
    - port: metrics
      relabelings:
        - {action: replace, targetLabel: job, replacement: {{ quote $job }}}
        - {action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
{{- end }}
{{- if .Values.metrics.prometheusRule.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ toJson $labels }}
spec:
  groups:
    - name: {{ $name }}
      rules:
        {{- range (first (.Files.Get "files/alerts.yaml" | fromYaml).groups).rules }}
        {{- $expr := replace `job="muster"` (printf "job=%q" $job) .expr }}
        {{- if eq .alert "MusterNodeMissing" }}
          {{- $expr = replace "< 3" (print "< " $.Values.replicaCount) $expr }}
        {{- end }}
        {{- if or (gt (int $.Values.replicaCount) 1) (ne .alert "MusterNoFailureTolerated") }}
        {{- list (set . "expr" $expr) | toYaml | nindent 8 }}
        {{- end }}
        {{- end }}
{{- end }}
{{- if .Values.metrics.dashboard.enabled }}
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ $name }}-dashboard
  namespace: {{ .Release.Namespace | quote }}
  labels: {{ merge $labels (dict "grafana_dashboard" "1") | toJson }}
data:
  muster.json: |
    {{- .Files.Get "files/dashboard.json" | trim | nindent 4 }}
{{- end }}
