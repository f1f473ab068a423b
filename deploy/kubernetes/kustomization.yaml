# kubectl apply -k deploy/kubernetes
#
# Deploys three kvctrld replicas, each with a persistent volume, behind a Service. Build the image
# (docker build -t REGISTRY/kvctrld .), push it to a registry that your nodes can pull from, and
# set it under "images" below. Memory and disk sizes are under "resources" in kvctrl.yaml. To keep
# your settings separate, write an overlay with "resources: [THIS DIRECTORY]".
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
# namespace: llm

resources:
  - kvctrl.yaml
  # - servicemonitor.yaml # requires the Prometheus Operator

# components:
#   - tokens    # enables authentication; see tokens/kustomization.yaml
#   - openshift # lets OpenShift assign the pods' user ID

# To run several clusters in one namespace, give EVERY cluster its own prefix and label. The
# selectors of a cluster without the label would also match the pods of the others.
# namePrefix: test-
# labels: [{pairs: {fleet: test}, includeSelectors: true}]
configurations: [names.yaml]

images:
  - {name: kvctrld, newName: kvctrld, newTag: latest}

# Use three or five replicas. Four tolerate no more failures than three.
replicas:
  - {name: kvctrl, count: 3}
