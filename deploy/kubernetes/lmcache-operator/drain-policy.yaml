# Adds the drain hook to new MP server pods of LMCache's operator, because LMCacheEngine has no field
# for lifecycle hooks. The policy applies only to pods that have the variable KVCTRL_INSTANCE_ID, which
# the engine patches set. The policy needs Kubernetes 1.34 or later.
#
#   kubectl create configmap kvctrl-drain-hook --from-file=drain-hook.py   # in each LMCacheEngine's namespace
#   kubectl apply -f drain-policy.yaml
#
# Kubernetes 1.34 and 1.35 need the API server flags --feature-gates=MutatingAdmissionPolicy=true and
# --runtime-config=admissionregistration.k8s.io/v1beta1=true. On 1.36 or later, replace v1beta1 with v1.
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicy
metadata: {name: kvctrl-drain-hook}
spec:
  # An error in this policy must not keep an MP server from starting.
  failurePolicy: Ignore
  reinvocationPolicy: Never
  matchConstraints:
    objectSelector:
      matchLabels: {app.kubernetes.io/managed-by: lmcache-operator, app.kubernetes.io/component: cache-engine}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - name: server-uses-kvctrl-and-has-no-prestop-hook
      expression: >-
        object.spec.containers.exists(c, c.name == "lmcache"
          && has(c.env) && c.env.exists(e, e.name == "KVCTRL_INSTANCE_ID")
          && !(has(c.lifecycle) && has(c.lifecycle.preStop)))
  variables:
    - name: index
      expression: object.spec.containers.map(c, c.name).indexOf("lmcache")
    - name: server
      expression: object.spec.containers[variables.index]
    - name: path
      expression: '"/spec/containers/" + string(variables.index)'
    # The hook's timeout in seconds. To change the timeout, set KVCTRL_DRAIN_TIMEOUT in spec.env.
    - name: configuredTimeouts
      expression: >-
        variables.server.env.filter(e, e.name == "KVCTRL_DRAIN_TIMEOUT" && has(e.value) && e.value.matches("^[0-9]{1,6}s?$"))
    - name: timeout
      expression: >-
        size(variables.configuredTimeouts) > 0 ? int(variables.configuredTimeouts[0].value.replace("s", "")) : 570
  mutations:
    # JSON Patch can append only to lists and objects that exist.
    - patchType: JSONPatch
      jsonPatch:
        expression: >-
          (has(object.spec.volumes) ? [] : [JSONPatch{op: "add", path: "/spec/volumes", value: []}]) +
          (has(variables.server.volumeMounts) ? [] : [JSONPatch{op: "add", path: variables.path + "/volumeMounts", value: []}]) +
          (has(variables.server.lifecycle) ? [] : [JSONPatch{op: "add", path: variables.path + "/lifecycle", value: {}}]) +
          (size(variables.configuredTimeouts) > 0 ? [] : [JSONPatch{
            op: "add", path: variables.path + "/env/-",
            value: {"name": "KVCTRL_DRAIN_TIMEOUT", "value": string(variables.timeout)}}]) +
          [
            JSONPatch{op: "add", path: "/spec/terminationGracePeriodSeconds", value: variables.timeout + 30},
            JSONPatch{
              op: "add", path: "/spec/volumes/-",
              value: Object.spec.volumes{
                name: "kvctrl-drain-hook",
                configMap: Object.spec.volumes.configMap{name: "kvctrl-drain-hook", optional: true}}},
            JSONPatch{
              op: "add", path: variables.path + "/volumeMounts/-",
              value: Object.spec.containers.volumeMounts{
                name: "kvctrl-drain-hook", mountPath: "/etc/kvctrl-drain-hook", readOnly: true}},
            JSONPatch{
              op: "add", path: variables.path + "/lifecycle/preStop",
              value: {"exec": {"command": ["python3", "/etc/kvctrl-drain-hook/drain-hook.py"]}}}
          ]
---
apiVersion: admissionregistration.k8s.io/v1beta1
kind: MutatingAdmissionPolicyBinding
metadata: {name: kvctrl-drain-hook}
spec:
  policyName: kvctrl-drain-hook
