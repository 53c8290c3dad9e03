# Three nodes without a registry. Create the Secret `muster-keys` first: see ../README.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources:
  - statefulset.yaml
  - services.yaml
  - disruption-budget.yaml
  - network-policy.yaml
images:
  - name: muster/node
    newTag: 4.0.0
