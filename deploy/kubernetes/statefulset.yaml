apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: muster
  labels:
    app.kubernetes.io/name: muster
spec:
  replicas: 3
  serviceName: muster-peers
  # No node is ready until all three have bootstrapped the cluster, so they must start together.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: muster
      app.kubernetes.io/component: node
  template:
    metadata:
      labels:
        app.kubernetes.io/name: muster
        app.kubernetes.io/component: node
    spec:
      automountServiceAccountToken: false
      # Service links would add MUSTER_* variables, and the node reads its flags from that prefix.
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: muster
                  app.kubernetes.io/component: node
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: muster
              app.kubernetes.io/component: node
      containers:
        - name: node
          image: muster/node
          args:
            - --name=$(POD)
            - --data-dir=/data/node
            - --keys-file=/keys/keys
            # The kubelet writes this full name into /etc/hosts, so the node learns its new address without DNS.
            - --advertise=$(POD).$(DOMAIN)
            # The node retries names that do not resolve yet. The list stays the same with more replicas.
            # The last name resolves to all pods, so that empty pods find any survivor before they bootstrap a new cluster.
            - --join=muster-0.$(DOMAIN):8051,muster-1.$(DOMAIN):8051,muster-2.$(DOMAIN):8051,$(DOMAIN):8051
          env:
            - name: POD
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: muster-peers.$(NAMESPACE).svc.cluster.local
          ports:
            - {name: client, containerPort: 8050}
            - {name: peer, containerPort: 8051}
            - {name: gossip, containerPort: 8051, protocol: UDP}
          # The node has five minutes to open its data and replay its log.
          startupProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 150
          # /livez does not depend on a leader, so a lost majority restarts no pod.
          livenessProbe:
            httpGet: {path: /livez, port: client}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # /readyz passes when the node knows a leader, has caught up, and has a working disk.
          readinessProbe:
            httpGet: {path: /readyz, port: client}
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 3
          lifecycle:
            # The node stops within a second of SIGTERM. The Service needs longer to drop the pod.
            preStop:
              sleep: {seconds: 5}
          # There is no CPU limit, because a throttled leader misses heartbeats.
          resources:
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: keys, mountPath: /keys, readOnly: true}
      volumes:
        - name: keys
          secret:
            secretName: muster-keys
            defaultMode: 0440
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 10Gi
