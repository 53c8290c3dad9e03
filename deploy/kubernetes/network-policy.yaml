apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: muster
  labels:
    app.kubernetes.io/name: muster
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: muster
      app.kubernetes.io/component: node
  policyTypes: [Ingress]
  ingress:
    # Only the nodes reach the peer port.
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: muster
              app.kubernetes.io/component: node
      ports:
        - {port: 8051, protocol: TCP}
        - {port: 8051, protocol: UDP}
    # Every source reaches the client port. Add a `from` with your clients, Prometheus and the backup pods.
    - ports:
        - {port: 8050, protocol: TCP}
