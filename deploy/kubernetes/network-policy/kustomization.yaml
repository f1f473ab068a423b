# Allows only the replicas to connect to the Raft port, which API tokens do not protect.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [network-policy.yaml]
