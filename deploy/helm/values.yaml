# Required: the image that you built from deploy/Dockerfile, with its tag.
image: ""
imagePullSecrets: []

# Name of the cluster in its certificates. Default: the name of the release.
cluster: ""
# Number of nodes that form the cluster. It cannot be changed later. The pod RELEASE-1 is node 1.
founders: 3
# The numbers of the nodes that run, such as { first: 1, last: 5 }: see docs/install.md. Set it only after the cluster has
# formed, and keep it from then on. Default: the founders.
members: {}
# Until this time, such as "2027-01-31T14:00:00Z", empty pods form a new cluster. Default: an hour after `helm install`, or the first
# upgrade. Set it if you render the chart with `helm template`, as Argo CD does, because each rendering counts as an installation.
formUntil: ""

# Secret with ca.pem, and node-N.pem and node-N.key for each node.
tlsSecret: ""
# Allows traffic without TLS. Without tlsSecret, everybody who reaches a pod may do everything.
insecure: false
# Without tlsSecret, the HTTP port serves the names of the Services and the pods, and these, such as that of an Ingress. No ports.
# They replace `http_hosts` in `config`.
httpHosts: []

# More keys and tables of node.toml, as text: see examples/node.toml. After a change, run restart.sh.
config: ""
# Secret whose keys become files in /etc/verdict/files, such as those that `dsn_file` names.
filesSecret: ""
# More variables, as in a container's `env`.
env: []

storage:
  size: 10Gi
  # Default: that of the Kubernetes cluster.
  className: ""

# No limit for the processor: a throttled leader misses heartbeats.
resources:
  requests: { cpu: 500m, memory: 512Mi }

# No two pods run on machines with the same value of this label. "" lets them share a machine.
spreadBy: kubernetes.io/hostname
nodeSelector: {}
tolerations: []
podAnnotations: {}

# A pod that runs `verdict backup --follow`: see docs/install.md.
backup:
  # Name of the folder on its volume, such as "first". "" runs no backup. After a restore it needs a new name.
  folder: ""
  # With TLS: Secret with an admin's certificate, as tls.crt and tls.key.
  tlsSecret: ""
  # A volume claim of yours. Default: the chart creates RELEASE-backup, and never deletes it.
  claim: ""
  podAnnotations: {}
  # It also takes size, className, resources, nodeSelector and tolerations. Default: those of the nodes.

# Creates the only node in `members` from a backup: see docs/install.md.
restore:
  # The backup's file or folder, from the top of its volume. "" restores nothing.
  path: ""
  # The volume's claim. Default: that of `backup`.
  claim: ""
  # --stopped-at and --skew of `verdict restore`.
  stoppedAt: ""
  skew: ""

clusterDomain: cluster.local
# "[::]" if pods have IPv6 addresses.
listenHost: 0.0.0.0
