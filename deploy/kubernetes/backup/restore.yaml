# Restores a backup into a new volume for the pod muster-0. Set the file's name and the image, and follow ../../README.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  # The StatefulSet uses the claim with this name. Keep the spec equal to its volumeClaimTemplates.
  name: data-muster-0
  labels:
    app.kubernetes.io/name: muster
    app.kubernetes.io/component: node
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 10Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: muster-restore
  labels:
    app.kubernetes.io/name: muster
spec:
  backoffLimit: 0
  template:
    metadata:
      labels:
        app.kubernetes.io/name: muster
        app.kubernetes.io/component: restore
    spec:
      restartPolicy: Never
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: restore
          image: muster/node:4.0.0
          command: [/muster, restore, /backups/muster-REVISION-TIME-CLUSTER.backup, --data-dir, /data/node]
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
            - {name: backups, mountPath: /backups, readOnly: true}
      volumes:
        - name: data
          persistentVolumeClaim:
            claimName: data-muster-0
        - name: backups
          persistentVolumeClaim:
            claimName: muster-backups
