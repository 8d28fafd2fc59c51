# See docs/deploy/kubernetes.md.
image: ""  # required: NAME:TAG, built from ../Containerfile
imagePullPolicy: IfNotPresent
imagePullSecrets: []

fleet: ""  # the name in every certificate, for good. Empty: that of config.fleet, else "fleet"
namespaces: []  # where training runs, and where the controller may guard and evict pods. Empty: anywhere
rackLabel: ""  # empty: the well-known labels
switchLabels: []  # from the leaf upwards; empty: the well-known labels
# A Secret with the keys `passphrase` and `sealing-key`, each 32 random characters or more. Empty: the chart
# makes one. Name one if you apply the output of `helm template`, which would make new keys every time.
keysSecret: ""

config:  # TOML, as in --set-file config.policy=policy.toml
  fleet: ""  # a fleet.toml; the values above win where they are set
  policy: ""
  notify: ""
  agent: ""  # without node and listen

postgres:  # for several controllers
  secret: ""  # a Secret whose key `url` leads to an empty database
  history: ""  # an object storage URL, or a folder that all controllers mount

controller:
  replicas: 1
  port: 7440
  domain: ""  # nodes and people reach a controller as POD.DOMAIN. Empty: RELEASE.NAMESPACE.svc
  storage: 20Gi
  storageClass: ""  # empty: the default class
  resources: {requests: {cpu: 250m, memory: 512Mi}}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  env: []
  volumes: []
  volumeMounts: []

agent:
  port: 7443
  privileged: true  # to read the kernel log and the devices
  runtimeClassName: ""  # nvidia, if the agent is not privileged or does not find the host's driver
  nvidiaVisibleDevices: all  # void keeps NVIDIA's runtime from touching the container
  podAnnotations: {}
  maxUnavailable: 10%  # during an upgrade
  resources: {requests: {cpu: 100m, memory: 128Mi}}
  nodeSelector: {}
  tolerations: [{operator: Exists}]  # a node that is tainted as faulty needs its agent most
  priorityClassName: ""
  env: []
  volumes: []
  volumeMounts: []
