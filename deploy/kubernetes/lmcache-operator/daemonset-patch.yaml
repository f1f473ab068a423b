# Adds the drain hook to a DaemonSet of MP servers that you manage yourself. LMCache's operator would
# revert this patch, so use drain-policy.yaml for the operator's DaemonSets.
#
#   kubectl create configmap kvctrl-drain-hook --from-file=drain-hook.py
#   kubectl patch daemonset NAME --patch-file daemonset-patch.yaml
spec:
  template:
    spec:
      # The grace period covers the hook and the server's shutdown.
      terminationGracePeriodSeconds: 600
      containers:
        - name: lmcache # must be the name of the MP server's container
          env:
            - name: KVCTRL_ADDR
              value: http://kvctrl-0.kvctrl-peers:9300,http://kvctrl-1.kvctrl-peers:9300,http://kvctrl-2.kvctrl-peers:9300
            # Must be the value of the server's --instance-id.
            - {name: KVCTRL_INSTANCE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: KVCTRL_DRAIN_TIMEOUT, value: "570"}
          lifecycle:
            preStop:
              exec: {command: [python3, /etc/kvctrl-drain-hook/drain-hook.py]}
          volumeMounts:
            - {name: kvctrl-drain-hook, mountPath: /etc/kvctrl-drain-hook, readOnly: true}
      volumes:
        # The volume is optional, so that a missing ConfigMap does not keep the server from starting.
        - name: kvctrl-drain-hook
          configMap: {name: kvctrl-drain-hook, optional: true}
