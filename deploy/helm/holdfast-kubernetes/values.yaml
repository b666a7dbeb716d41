# Directors on the nodes. They need `range`, and the image `holdfast`.
directors:
  # Unused addresses, as a prefix or FIRST-LAST, or a list of them. The last `count` + 1 of each family are the directors' own.
  range: ""
  # The highest number of nodes that run a director, from 1 to 5.
  count: 5
  bgp:
    localAS: 65100
    # The routers, with the keys of [[announce.peer]], such as {address: 192.0.2.1, as: 65000}. Without any, the directors use LAN mode.
    peers: []
  # Further top-level keys of the node file, such as `max-sessions: 200000`.
  settings: {}
  # A Secret whose keys become files in /etc/holdfast/files, for example for a peer's `password-file`.
  filesSecret: ""
  # There is no CPU limit, because a throttled director loses its addresses.
  resources:
    requests:
      cpu: 100m
      memory: 256Mi

# The next four values are for directors on machines of their own.
# If true, the controllers run outside Kubernetes. The chart then creates only their ServiceAccount, its permissions and
# a Secret with its token, from which kubeconfig.sh writes a kubeconfig.
external: false

# The token from `holdfast token add NAME --role owner --owner OWNER`. Pass it with `--set-file token=FILE`.
token: ""
# Instead of `token`: a Secret in the release's namespace that has the token under the key `token`.
existingSecret: ""
# The directors' admin addresses as HOST:PORT, if the pods cannot use the addresses in the token.
addresses: []

# The loadBalancerClass to serve. Each release needs a class of its own.
class: holdfast.internal/lb
# Whether to serve the Services without a class too. Only one load balancer of a Kubernetes cluster may serve them.
# The default is true with directors on the nodes, and otherwise false.
defaultClass: null

# Named parts of the owner's pool. Only `name` and `addresses` are required.
#   - name: public
#     addresses: [203.0.113.130-203.0.113.139]
#     namespaces: [shop]
#     autoAssign: false
#     shareAcrossNamespaces: false
pools: []
# Annotations for the Services that lack them, such as `scheduler: round-robin`.
defaultAnnotations: {}
# The nodes that receive traffic, and may run directors.
nodes:
  # Terms of the forms KEY=VALUE, KEY!=VALUE, KEY and !KEY, separated by commas.
  selector: ""
  # InternalIP or ExternalIP. By default, the controller finds the address that works.
  addressType: ""
  ignoreExclusionLabel: false
  drainCordoned: false

image:
  # The repository to which you copied the archive from `make image`, without a tag. No image is published.
  repository: ""
  # The default is the chart's appVersion.
  tag: ""
  # A digest such as sha256:..., which takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent

# One replica holds the Lease, and the others stand by.
replicas: 2
# The port of /livez, /readyz and /metrics. Its name in the pod is `status`.
statusPort: 9610
# Whether to create a PodMonitor, which needs the Prometheus operator.
podMonitor: false

# There is no memory limit, because the use grows with the number of Services, endpoints and nodes.
resources:
  requests:
    cpu: 10m
    memory: 64Mi

# These values are copied to the Deployment's pods, and the first three also to the directors' pods.
podAnnotations: {}
podLabels: {}
imagePullSecrets: []
priorityClassName: system-cluster-critical
nodeSelector:
  kubernetes.io/os: linux
tolerations: []
affinity: {}
