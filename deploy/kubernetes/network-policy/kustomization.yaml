# Admits all pods of the namespace as clients. Without the component "tokens", they have full access.
#
# To admit other pods instead, or to open the pod map's event ports, add a NetworkPolicy of your own
# that selects "app: kvctrl". It must not open the Raft port, which is 9400.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - target: {kind: NetworkPolicy, name: kvctrl}
    patch: |
      - op: add
        path: /spec/ingress/-
        value:
          from: [{podSelector: {}}]
          ports: [{port: 8082}, {port: 8300}, {port: 8400}, {port: 9000}, {port: 9001}, {port: 9300}]
