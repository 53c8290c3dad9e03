# The nodes and the backups of ../kubernetes, with a secret. Create the Secret `muster-keys` first: see ../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - ../kubernetes
  - ../kubernetes/backup
patches:
  - target: {kind: StatefulSet}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/args/2, value: --keys-file=/keys/keys}
      - op: replace
        path: /spec/template/spec/containers/0/args/2
        value: --tls-name=muster,muster.$(NAMESPACE),muster.$(NAMESPACE).svc,muster.$(NAMESPACE).svc.cluster.local
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: MUSTER_SECRET, value: /keys/keys}}
  - target: {kind: CronJob}
    patch: |
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/env/-
        value: {name: MUSTER_SECRET, value: /keys/keys}
      - op: add
        path: /spec/jobTemplate/spec/template/spec/containers/0/volumeMounts/-
        value: {name: keys, mountPath: /keys, readOnly: true}
      - op: add
        path: /spec/jobTemplate/spec/template/spec/volumes/-
        value: {name: keys, secret: {secretName: muster-keys, defaultMode: 0440}}
