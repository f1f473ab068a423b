# Default values of the kvctrl chart. docs/kubernetes.md in the kvctrl repository has examples.

# Three replicas tolerate one failure, and five tolerate two. Before you lower this value, remove
# the surplus replicas from the Raft cluster with "kvctrld leave".
replicaCount: 3

image:
  # Build the image from the repository's Dockerfile, and push it to a registry that the nodes can pull from.
  repository: kvctrld
  # The registry of a repository that names none. global.imageRegistry takes precedence.
  registry: ""
  # The default is the chart's appVersion. Quote a numeric tag, or pass it with --set-string.
  tag: ""
  digest: ""
  pullPolicy: IfNotPresent
# global.imagePullSecrets adds to this list.
imagePullSecrets: []

# Replaces "kvctrl" in names and selectors. If a parent chart includes this chart under several
# aliases, give each its own value. The value cannot change after installation.
nameOverride: ""
# The name of the StatefulSet and the client Service. The default is the release name, followed by
# "-kvctrl" unless the release name contains "kvctrl".
fullnameOverride: ""

# Added to all resources and pods.
commonLabels: {}
commonAnnotations: {}

# Settings of "kvctrld serve", by YAML name or in camelCase. They override the chart's defaults, and
# a null value removes a default. A change restarts the pods, one at a time.
config: {}
#  instance-timeout: 60s
#  log-format: json
#  scrape-servers: false  # Stops reading the MP servers' metrics, and with it the served hit rate.

inProcess:
  # Opens the ZeroMQ ports for engines with in-process LMCache, which have no authentication. Turn
  # it off if you run only MP servers.
  enabled: true

# Limits on the MP servers' L2 storage, which kvctrl enforces by deleting chunks.
# docs/mp/storage.md in the kvctrl repository explains them.
l2:
  # The limit of each disk or shared store, as [POOLS=]SIZE or a list of them: 500GiB, declared,
  # or [fs=500GiB, big-*/fs=2TiB, s3=10TB].
  limit: []
  # Deletes the chunks that were not stored or used for this long, such as 12h or 90d. The unit m is minutes.
  maxIdle: ""

# GOMEMLIMIT is set to 90% of the memory limit. There is no CPU limit, because throttling would
# delay lookups.
resources:
  requests: {cpu: "1", memory: 4Gi}
  limits: {memory: 4Gi}

# The volume of each replica. To change it after installation, see "Volumes" in docs/kubernetes.md.
persistence:
  size: 20Gi
  # The default is the cluster's default StorageClass.
  storageClass: ""

backup:
  # Schedules backups on a second volume of each replica. Set the schedule with config.backup-every
  # and config.backup-keep.
  enabled: false
  size: 50Gi
  storageClass: ""
  # A ReadWriteMany claim that all replicas share, instead of one volume each.
  existingClaim: ""

auth:
  # Enables authentication with a Secret that has these keys:
  #   tokens.yaml    the API tokens' hashes and roles
  #   replica.token  an API token with the read role, for replicas and for "kubectl exec ... kvctrld status"
  #   api-key        the MP servers' API key (optional without mpServers)
  existingSecret: ""

tls:
  # Enables HTTPS with a Secret that has the keys tls.crt, tls.key and ca.crt, as cert-manager writes
  # them. The certificate must name NAME, NAME.NAMESPACE.svc and *.NAME-peers.NAMESPACE.svc.
  existingSecret: ""
  # Also uses the certificate for mutual TLS between replicas. After you turn peer TLS on or off,
  # delete all kvctrl pods at once, because a rolling update cannot complete.
  peer: true

networkPolicy:
  # Admits only the clients below, and only the replicas to the Raft port. With mpServers, it also
  # closes the servers' HTTP and P2P ports to the clients. Your network plugin must enforce it.
  # Turn it off only if policies of your own restrict access.
  enabled: true
  # The NetworkPolicy peers of all that connect: your engines and routers, the Prometheus that scrapes
  # the ServiceMonitor, and the Ingress controller if an Ingress leads to the API or the web UI.
  # Pods with hostNetwork need an ipBlock for their nodes. Cilium ignores that unless its
  # policyCIDRMatchMode is nodes, and otherwise needs a CiliumNetworkPolicy with
  # "fromEntities: [remote-node]" for the clients' ports.
  # The list can be empty only with authentication and peer TLS, and without mpServers. The chart then
  # creates no policy.
  clients: []
  #  - podSelector: {}  # all pods of the release's namespace
  #  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: llm}}
  #  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: monitoring}}
  #  - namespaceSelector: {matchLabels: {kubernetes.io/metadata.name: ingress-nginx}}

service:
  # NodePort and LoadBalancer require authentication. They also expose the ZeroMQ ports and
  # kvEventPorts, which it does not protect, to networkPolicy.clients and loadBalancerSourceRanges.
  # To expose only the HTTP ports, use httpService.
  type: ClusterIP
  loadBalancerSourceRanges: []
  # For dual-stack clusters. Both values also apply to the headless Services.
  ipFamilyPolicy: ""
  ipFamilies: []
  annotations: {}
  # The pod map's KV event ports and replay ports, for Dynamo and vllm-router.
  kvEventPorts: []

# A second Service, NAME-http, with only the HTTP ports, for clients outside of the Kubernetes
# cluster. It requires authentication, and should have TLS. With the type ClusterIP, as behind an
# Ingress, add the Ingress controller to networkPolicy.clients.
httpService:
  enabled: false
  type: LoadBalancer
  loadBalancerSourceRanges: []
  annotations: {}

# The pod map, which assigns engine pods to MP servers. Replicas reload the pod map without a restart.
podMap: {}
#  kubernetes: {selector: app=vllm, port: 8000}

llmd:
  # Publishes KV events to the llm-d router pods in the release's namespace. Requires podMap.
  enabled: false
  # The labels of the router pods, such as {llm-d-router-gateway: RELEASE-epp}.
  routerSelector: {}
  port: 5557

serviceAccount:
  create: true
  # The default is the name of the StatefulSet, or "default" if create is false.
  name: ""
  annotations: {}

podDisruptionBudget:
  enabled: true

rbac:
  # Lets the replicas list and watch pods in the release's namespace and in the pod map's namespaces.
  create: true

# The ServiceMonitor and the PrometheusRule require the Prometheus Operator. Set the labels that
# your Prometheus selects, such as {release: prometheus}.
serviceMonitor:
  # With mpServers, this also creates a PodMonitor for the agents. Add the pods of Prometheus to
  # networkPolicy.clients, or every scrape times out.
  enabled: false
  interval: 15s
  labels: {}

# The alerts and the dashboard cover all kvctrl clusters, so enable them in only one release.
prometheusRule:
  enabled: false
  labels: {}

grafanaDashboard:
  # Creates a ConfigMap for Grafana's dashboard sidecar.
  enabled: false
  labels: {grafana_dashboard: "1"}

openshift:
  # Omits the pods' user and group IDs, so that OpenShift assigns them from the namespace's range.
  # mpServers.disk.hostPath must then exist on each node, and be writable by group 0.
  enabled: false

# Seconds for which a terminating pod keeps serving while the nodes remove it from the Service.
# MP servers do not resend cache events, so a refused connection loses events.
preStopDelaySeconds: 5

# These fields replace the chart's fields of the same name, which meet the restricted Pod Security Standard.
podSecurityContext: {}
securityContext: {}

podAnnotations: {}
podLabels: {}
nodeSelector: {}
tolerations: []
# Never puts two replicas on one node, whose loss could cost the quorum. A replica stays Pending
# until a node is free, so first move any replicas that share one and have local volumes.
separateNodes: false
# Replaces the default affinity, which spreads the replicas over nodes and zones where possible.
affinity: {}
topologySpreadConstraints: []
priorityClassName: ""

# These variables replace the chart's variables of the same name.
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# A DaemonSet of LMCache MP servers, each with the kvctrl agent. It needs Kubernetes 1.29 or later.
# A change to the pods, including kvctrl's image, restarts the servers and empties their L1.
mpServers:
  enabled: false
  # An image with LMCache 0.5.7 or later, and with lmcache and python3 in its PATH. The engines must
  # run the same version, and their plugin does not accept the default image's, so build one image
  # for both with vLLM 0.33.0 and LMCache 0.5.7.post1, as docs/mp/kubernetes.md shows.
  image:
    repository: lmcache/vllm-openai
    tag: v0.5.7
    digest: ""
    pullPolicy: IfNotPresent
  # The size of each server's cache in CPU memory.
  l1SizeGB: 20
  # L2 storage in a directory of each node, which is given to the pod's user. It requires l2.limit.
  # Releases that share a node need different directories.
  disk:
    enabled: true
    hostPath: /var/cache/lmcache
  # Lets the servers load chunks from each other. It needs IPv4, and an image with NIXL. Every
  # miss asks each peer in turn, so it suits only small fleets; see docs/mp/sizing.md.
  p2p:
    enabled: false
  # Copies a server's chunks to the others before its pod stops. It needs P2P or shared L2 storage.
  drain:
    enabled: false
    timeoutSeconds: 570
  # A Secret with the key engine-key, which the servers accept from engines, and kvctrl does not.
  engineKeySecret: ""
  # Sets vLLM's kv_load_failure_policy to recompute. Otherwise, a failed load fails its request, and
  # can crash an engine that lacks kvctrl's plugin.
  recomputeFailedLoads: true
  # LMCache's --isolated-ipc, for vLLM on NVIDIA GPUs. If it is false, the servers mount the node's
  # /dev/shm, and so must the engines.
  isolatedIPC: true
  # Other flags of "lmcache server", such as --max-gpu-workers=8. The servers share the replicas'
  # config.hash-algorithm, config.mp-chunk-size, and PYTHONHASHSEED in the top-level extraEnv.
  # Hybrid models such as Qwen3.5 do not start without --separate-object-groups. Do not set
  # it for other models, because drains would skip those with a sliding window.
  extraArgs: []
  extraEnv: []
  # These volumes are also mounted in the agent, which scans one adapter of each type. For your own
  # fs adapter, turn off disk.enabled.
  extraVolumes: []
  extraVolumeMounts: []
  # Replaces the default, which requests 2 CPUs, and 5 GiB more memory than l1SizeGB.
  resources: {}
  agent:
    # Other flags of "kvctrld agent".
    extraArgs: []
    # Enough to scan a million files. With long prompts on eight GPUs, request 100m and 256Mi.
    resources:
      requests: {cpu: 50m, memory: 200Mi}

  # The pause between two pods of a rollout, in which the P2P peers connect to the new server.
  minReadySeconds: 20
  # The default replaces one pod at a time. With {type: OnDelete}, you choose when.
  updateStrategy: {}

  # Select the GPU nodes, and the runtime that gives a pod access to their GPUs.
  nodeSelector: {}
  tolerations: []
  affinity: {}
  runtimeClassName: ""
  priorityClassName: ""
  serviceAccountName: ""
  podAnnotations: {}
  podLabels: {}
  # By default, both containers run as user 1000, like LMCache's images.
  podSecurityContext: {}
  # Replaces the server container's default, {allowPrivilegeEscalation: false}.
  securityContext: {}
