apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "muster.fullname" . }}
  {{- include "muster.metadata" . | nindent 2 }}
spec:
  # A ring key has three owners, however many pods there are.
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "muster.selectorLabels" . | nindent 6 }}
{{- if .Values.networkPolicy.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "muster.fullname" . }}
  {{- include "muster.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "muster.selectorLabels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "muster.selectorLabels" . | nindent 14 }}
      ports:
        - {port: 8051, protocol: TCP}
        - {port: 8051, protocol: UDP}
    - ports:
        - {port: 8050, protocol: TCP}
        - {port: 8052, protocol: TCP}
{{- end }}
