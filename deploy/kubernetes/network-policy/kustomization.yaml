# kvctrl.yaml includes the NetworkPolicy, so this component changes nothing. Overlays can still list it.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: []
