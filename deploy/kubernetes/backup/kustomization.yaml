# Scheduled backups. restore.yaml is not listed, because you apply it by hand: see ../../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - cronjob.yaml
images:
  - name: muster/node
    newTag: 4.0.0
