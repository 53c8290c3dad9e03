apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: muster-backups
  labels:
    app.kubernetes.io/name: muster
spec:
  # Set a storageClassName whose volumes do not fail together with those of the nodes.
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      # The volume must hold one backup more than --keep.
      storage: 50Gi
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: muster-backup
  labels:
    app.kubernetes.io/name: muster
spec:
  schedule: "17 */6 * * *"
  concurrencyPolicy: Forbid
  startingDeadlineSeconds: 3600
  jobTemplate:
    spec:
      backoffLimit: 2
      activeDeadlineSeconds: 3600
      template:
        metadata:
          labels:
            app.kubernetes.io/name: muster
            app.kubernetes.io/component: backup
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
            - name: backup
              image: muster/node
              command: [/muster, backup, /backups/, --keep, "28"]
              env:
                - {name: MUSTER_ENDPOINT, value: "http://muster:8050"}
              # If the cluster has users, this Secret sets MUSTER_USER and MUSTER_PASSWORD. The user needs the role root.
              envFrom:
                - secretRef: {name: muster-backup, optional: true}
              resources:
                requests: {cpu: 100m, memory: 128Mi}
                limits: {memory: 512Mi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - {name: backups, mountPath: /backups}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: muster-backups
