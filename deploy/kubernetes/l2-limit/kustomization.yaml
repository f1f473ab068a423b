# Limits each disk or shared store of the MP servers, by deleting the least recently used chunks
# (docs/mp/storage.md). Set your own size below. Several limits are separated by commas: fs=500GiB,s3=10TB.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: StatefulSet, name: kvctrl}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: KVCTRL_L2_LIMIT, value: 500GiB}}
      # To also delete the chunks that were not used for a week:
      # - {op: add, path: /spec/template/spec/containers/0/env/-, value: {name: KVCTRL_L2_MAX_IDLE, value: 7d}}
