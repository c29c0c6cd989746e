# Made from the chart by deploy/kubernetes/render. Put in your image and your etcd.
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: p2pkv
  labels:
    app.kubernetes.io/name: p2pkv
    app.kubernetes.io/instance: "p2pkv"
spec:
  minAvailable: 2  # the hosts less one
  selector:
    matchLabels:
      app.kubernetes.io/name: p2pkv
      app.kubernetes.io/instance: "p2pkv"
---
# For nodes and engines.
apiVersion: v1
kind: ConfigMap
metadata:
  name: p2pkv-client
  labels:
    app.kubernetes.io/name: p2pkv
    app.kubernetes.io/instance: "p2pkv"
data:
  P2PKV_CLUSTER: "prod"
  P2PKV_ETCD__ENDPOINTS: "http://etcd:2379"
  P2PKV_KEY_FILE: "/etc/p2pkv/key"
---
apiVersion: v1
kind: ConfigMap
metadata:
  name: p2pkv-node
  labels:
    app.kubernetes.io/name: p2pkv
    app.kubernetes.io/instance: "p2pkv"
data:
  P2PKV_CONTROL_PORT: "7400"
  P2PKV_DATA_PORT: "7401"
  P2PKV_DRAIN_TIMEOUT_S: "316"
  P2PKV_GOSSIP_PORT: "7403"
  P2PKV_HTTP_ADDRESS: "0.0.0.0:7405"
  P2PKV_MEMORY_LIMIT_BYTES: "64GiB"
  P2PKV_NEW_BUCKET_COUNT: "4096"
  P2PKV_ON_STOP: "keep"
  P2PKV_PREFAULT: "on"
  P2PKV_REPLICATION_PORT: "7404"
---
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: p2pkv
  labels:
    app.kubernetes.io/name: p2pkv
    app.kubernetes.io/instance: "p2pkv"
  annotations: {p2pkv/index-limits: "0.6"}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: p2pkv
      app.kubernetes.io/instance: "p2pkv"
  minReadySeconds: 0
  updateStrategy:
    type: RollingUpdate
    # No surge: two nodes cannot have one id.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  template:
    metadata:
      labels:
        app.kubernetes.io/instance: p2pkv
        app.kubernetes.io/name: p2pkv
      annotations:
        checksum/config: a487493ee8bdbf1fcfd007195fc1b3b822316c422fdf8aec5bf21f128327ec87
    spec:
      # This is longer than drain_timeout_s, which limits what a node does after SIGTERM.
      terminationGracePeriodSeconds: 346
      # Process 1 would miss a SIGTERM that comes before it has installed its handler.
      shareProcessNamespace: true
      # A Service named p2pkv-data would set P2PKV_DATA_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        seccompProfile: {type: RuntimeDefault}
      nodeSelector:
        nvidia.com/gpu.present: "true"
      tolerations:
        - effect: NoSchedule
          key: nvidia.com/gpu
          operator: Exists
      # `kubectl drain` leaves a DaemonSet's pods alone; this label on a host ends its node.
      # Run `p2pkv drain` first if the node is not to come back.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: p2pkv/drain, operator: DoesNotExist}]
      containers:
        - name: node
          image: p2pkv:0.13.0
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          args: [node, --log-format=json]
          envFrom:
            - configMapRef: {name: p2pkv-client}
            - configMapRef: {name: p2pkv-node}
          env:
            - {name: P2PKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_BIND, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
          ports:
            - {name: control, containerPort: 7400}
            - {name: data, containerPort: 7401}
            - {name: gossip, containerPort: 7403}
            - {name: http, containerPort: 7405}
            - {name: replication, containerPort: 7404}
          # Values, index and process. All of /dev/shm that the node takes is charged here. What it
          # adopts stays charged to the pod before, but still needs the request.
          resources:
            requests: {memory: 75776Mi, cpu: "4"}
            limits: {memory: 75776Mi}
          # A node answers once it has taken its memory, for which it gets 2 s for each GiB more.
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 85
            terminationGracePeriodSeconds: 10
          # A node that is silent for 30 s is killed 10 s later, since it cannot drain anyway.
          # This does not depend on etcd.
          livenessProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 10
          # A node that was ready once stays so until it ends. An upgrade replaces all unready pods
          # at once, so trouble with etcd, a peer or the key would otherwise stop them together.
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 2147483647
          # No subPath, with which a changed key would not arrive.
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: key, mountPath: /etc/p2pkv, readOnly: true}
      volumes:
        - name: shm
          # Must have room for 73728Mi. Its size is the host's to set: usually half the memory.
          hostPath: {path: /dev/shm, type: Directory}
        - name: key
          secret: {secretName: "p2pkv-key", defaultMode: 288}  # 0440
