# Clients reach a ready node here. Both ports serve Muster's HTTP API and etcd's v3 API.
apiVersion: v1
kind: Service
metadata:
  name: muster
  labels:
    app.kubernetes.io/name: muster
spec:
  selector:
    app.kubernetes.io/name: muster
    app.kubernetes.io/component: node
  ports:
    - {name: client, port: 8050, targetPort: client}
    - {name: etcd, port: 2379, targetPort: client}
---
# This Service gives each pod a DNS name. The nodes need these names before they can become ready.
apiVersion: v1
kind: Service
metadata:
  name: muster-peers
  labels:
    app.kubernetes.io/name: muster
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: muster
    app.kubernetes.io/component: node
  ports:
    - {name: client, port: 8050, targetPort: client}
    - {name: peer, port: 8051, targetPort: peer}
    - {name: gossip, port: 8051, targetPort: gossip, protocol: UDP}
