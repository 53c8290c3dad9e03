# Clients reach a ready node here. Both ports serve Muster's HTTP API and etcd's v3 API.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "muster.fullname" . }}
  {{- include "muster.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "muster.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 8050, targetPort: client}
    - {name: etcd, port: 2379, targetPort: client}
---
# This Service gives each pod a DNS name. The nodes need these names before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "muster.fullname" . }}-peers
  {{- include "muster.metadata" . | nindent 2 }}
    app.kubernetes.io/component: node
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "muster.selectorLabels" . | nindent 4 }}
  ports:
    - {name: client, port: 8050, targetPort: client}
    - {name: peer, port: 8051, targetPort: peer}
    - {name: gossip, port: 8051, targetPort: gossip, protocol: UDP}
    - {name: metrics, port: 8052, targetPort: metrics}
