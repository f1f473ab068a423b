# Three replicas that serve in-process engines and MP servers. Common settings are in kustomization.yaml.
#
# Engines use the Service as their controller: kvctrl:8300, kvctrl:8400 and, for REST,
# http://kvctrl:9000. lmcache-operator/engine-patch-agent.yaml connects MP servers. Clients in
# other namespaces use kvctrl.NAMESPACE.svc. In that case, also set KVCTRL_ADVERTISE_HOST to that name.

# The Service for clients. It replaces the HAProxy of other deployments.
apiVersion: v1
kind: Service
metadata: {name: kvctrl, labels: {app: kvctrl}}
spec:
  selector: {app: kvctrl}
  # All connections of a worker or MP server should reach the same replica, so that its events
  # stay in order.
  sessionAffinity: ClientIP
  sessionAffinityConfig: {clientIP: {timeoutSeconds: 86400}}
  ports:
    - {name: rest, port: 9000}
    - {name: pull, port: 8300}
    - {name: old-pull, port: 9001} # the event port for LMCache older than 0.3.12
    - {name: reply, port: 8400}
    - {name: heartbeat, port: 8082}
    - {name: coordinator, port: 9300}
---
# The headless Service gives each replica a DNS name that resolves before the replica is ready.
# Prometheus also discovers the replicas through this Service.
apiVersion: v1
kind: Service
metadata: {name: kvctrl-peers, labels: {app: kvctrl, each: replica}}
spec:
  selector: {app: kvctrl}
  clusterIP: None
  publishNotReadyAddresses: true
  ports:
    - {name: rest, port: 9000}
    - {name: coordinator, port: 9300}
    - {name: peer, port: 9400}
---
# This headless Service resolves to the ready replicas only. A replica without a leader resolves the
# name to find out whether it is partitioned or the whole cluster has lost its quorum.
apiVersion: v1
kind: Service
metadata: {name: kvctrl-ready, labels: {app: kvctrl}}
spec:
  selector: {app: kvctrl}
  clusterIP: None
  ports:
    - {name: rest, port: 9000}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: kvctrl, labels: {app: kvctrl}}
spec:
  serviceName: kvctrl-peers
  replicas: 3
  # A replica becomes ready only with a quorum, so the pods must start in parallel.
  podManagementPolicy: Parallel
  selector: {matchLabels: {app: kvctrl}}
  template:
    # lmcache-operator/network-policy.yaml selects the pods by app.kubernetes.io/name.
    metadata: {labels: {app: kvctrl, app.kubernetes.io/name: kvctrl}}
    spec:
      # A graceful shutdown starts after the preStop delay and takes at most 29 s.
      terminationGracePeriodSeconds: 35
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      serviceAccountName: kvctrl
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm: {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {app: kvctrl}}}
            - weight: 50
              podAffinityTerm: {topologyKey: topology.kubernetes.io/zone, labelSelector: {matchLabels: {app: kvctrl}}}
      containers:
        - name: kvctrld
          image: kvctrld
          # Environment variables that an overlay sets override these defaults.
          command:
            - sh
            - -c
            - |
              export KVCTRL_JOIN="${KVCTRL_JOIN-http://$SET-0.$PEERS:9000,http://$SET-1.$PEERS:9000,http://$SET-2.$PEERS:9000}"
              export KVCTRL_PEER_ADVERTISE="${KVCTRL_PEER_ADVERTISE-$POD.$PEERS:9400}"
              export KVCTRL_ADVERTISE_URL="${KVCTRL_ADVERTISE_URL-http://$POD.$PEERS:9000}"
              if [ -n "$MEMORY_LIMIT" ]; then export GOMEMLIMIT="${GOMEMLIMIT-$((MEMORY_LIMIT * 9 / 10))}"; fi
              exec kvctrld "$@"
            - kvctrld
          args: [serve]
          ports:
            - {name: rest, containerPort: 9000}
            - {name: pull, containerPort: 8300}
            - {name: old-pull, containerPort: 9001}
            - {name: reply, containerPort: 8400}
            - {name: heartbeat, containerPort: 8082}
            - {name: coordinator, containerPort: 9300}
            - {name: peer, containerPort: 9400}
          # Allow 60 bytes of memory per cached chunk. There is no CPU limit, because throttling
          # would delay lookups.
          resources:
            requests: {cpu: "1", memory: 4Gi}
            limits: {memory: 4Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          env:
            - {name: POD, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
            - {name: MEMORY_LIMIT, valueFrom: {resourceFieldRef: {resource: limits.memory, divisor: "1"}}}
            # The names of the StatefulSet and its Services. names.yaml applies a namePrefix to them.
            - {name: SET, value: kvctrl}
            - {name: PEERS, value: kvctrl-peers}
            - {name: KVCTRL_ADVERTISE_HOST, value: kvctrl}
            - {name: KVCTRL_READY_DNS_NAME, value: kvctrl-ready}
            - {name: KVCTRL_DATA_DIR, value: /data/kvctrl} # a subdirectory, because root owns the mount point
            - {name: KVCTRL_BOOTSTRAP_EXPECT, value: "3"}
            - {name: KVCTRL_PEER_ADDR, value: "0.0.0.0:9400"}
            - {name: KVCTRL_COORDINATOR_PORT, value: "9300"} # for MP servers
            # To publish KV events to routers, using the ConfigMap below:
            # - {name: KVCTRL_KV_EVENTS_MAP, value: /etc/kvctrl/map.yaml}
          # A replica receives traffic once it has replayed its log, and then for as long as it
          # responds and is not partitioned from the leader. Do not use /readyz for the
          # readinessProbe: every election would remove all endpoints from the Service. The probe
          # is fast because workers disconnect from a hung replica after 6 s, and must not
          # reconnect to the same one.
          startupProbe: {httpGet: {path: /readyz, port: 9000}, periodSeconds: 1, failureThreshold: 1000000}
          readinessProbe: {httpGet: {path: /servingz, port: 9000}, periodSeconds: 1, failureThreshold: 2}
          livenessProbe: {httpGet: {path: /healthz, port: 9000}, periodSeconds: 10, failureThreshold: 6}
          # A terminating pod keeps serving while the nodes remove it from the Service. MP servers
          # do not resend cache events, so a refused connection loses events.
          lifecycle: {preStop: {exec: {command: [sleep, "5"]}}}
          # Do not use subPath: the pod would not receive updates of the ConfigMap.
          volumeMounts: [{name: data, mountPath: /data}, {name: routers, mountPath: /etc/kvctrl}]
      volumes: [{name: routers, configMap: {name: kvctrl-routers}}]
  volumeClaimTemplates:
    # Argo CD reports drift unless the fields that the API server adds are spelled out.
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata: {name: data}
      spec: {accessModes: [ReadWriteOnce], volumeMode: Filesystem, resources: {requests: {storage: 20Gi}}}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: kvctrl}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: kvctrl}}
---
# Admits only the replicas. The component network-policy, or a policy of your own, admits the clients.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: {name: kvctrl}
spec:
  podSelector: {matchLabels: {app: kvctrl}}
  policyTypes: [Ingress]
  ingress:
    # Replicas connect to each other's Raft port and REST port.
    - from: [{podSelector: {matchLabels: {app: kvctrl}}}]
      ports: [{port: 9400}, {port: 9000}]
---
# Maps MP servers to the engine pods that routers address: all ready pods that match the
# selector and run on the same node as the server.
apiVersion: v1
kind: ConfigMap
metadata: {name: kvctrl-routers}
data:
  map.yaml: |
    kubernetes: {selector: app=vllm, port: 8000}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: kvctrl}
---
# If the engines run in another namespace, create this Role and the RoleBinding there, and add
# "namespace: NAME" to map.yaml above.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {name: kvctrl}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {name: kvctrl}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kvctrl}
subjects: [{kind: ServiceAccount, name: kvctrl}] # add "namespace: NAME" if kvctrl runs in another namespace
