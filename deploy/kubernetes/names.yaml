# Makes kustomize apply a namePrefix or nameSuffix to the Service names in the container's environment variables.
nameReference:
  - {kind: Service, version: v1, fieldSpecs: [{kind: StatefulSet, path: spec/template/spec/containers/env/value}]}
# Makes kustomize apply selector labels to the ServiceMonitor.
commonLabels:
  - {kind: ServiceMonitor, path: spec/selector/matchLabels, create: true}
