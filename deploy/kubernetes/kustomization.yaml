# kubectl apply -k deploy/kubernetes
#
# Deploys three kvctrld replicas, each with a persistent volume, behind a Service. Build the image
# (docker buildx build --platform linux/amd64 --push -t REGISTRY/kvctrld .) for your nodes'
# architecture, and set it under "images" below. Memory and disk sizes are under "resources" in
# kvctrl.yaml. To keep your settings separate, write an overlay with "resources: [THIS DIRECTORY]".
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# namespace: llm

resources:
  - kvctrl.yaml
  # - servicemonitor.yaml # requires the Prometheus Operator

# No client can connect until you add the first of these components, or a NetworkPolicy of your own.
# components:
#   - network-policy # admits all pods of the namespace as clients
#   - tokens         # enables authentication; see tokens/kustomization.yaml
#   - backups        # schedules backups on a second volume of each replica
#   - l2-limit       # limits the MP servers' L2 storage; set the size in l2-limit/kustomization.yaml
#   - openshift      # lets OpenShift assign the pods' user ID

# To add a second cluster to a namespace, give the new cluster a name prefix and its own value of
# the "app" label. With an additional label instead, the first cluster would select the new pods too.
# namePrefix: test-
# labels: [{pairs: {app: test-kvctrl}, includeSelectors: true}]
configurations: [names.yaml]

images:
  - {name: kvctrld, newName: kvctrld, newTag: latest}

# Use three or five replicas. Four tolerate no more failures than three.
replicas:
  - {name: kvctrl, count: 3}
