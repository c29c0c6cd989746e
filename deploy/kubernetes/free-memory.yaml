# Frees the memory that stopped nodes have kept on the hosts, as after `helm uninstall`. It leaves
# running nodes alone. Put in your image, user and cluster name, apply it, and delete it when it has
# rolled out.
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: p2pkv-free-memory
spec:
  selector:
    matchLabels: {app.kubernetes.io/name: p2pkv-free-memory}
  template:
    metadata:
      labels: {app.kubernetes.io/name: p2pkv-free-memory}
    spec:
      terminationGracePeriodSeconds: 0
      enableServiceLinks: false
      automountServiceAccountToken: false
      nodeSelector: {nvidia.com/gpu.present: "true"}
      tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
      securityContext: {runAsUser: 10001, runAsGroup: 10001}  # as the node
      initContainers:
        - name: free
          image: p2pkv:0.13.0
          args: [memory, --free, --cluster=prod]
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
      containers:
        - name: done  # A DaemonSet would restart a pod that ends.
          image: p2pkv:0.13.0
          command: [sleep, infinity]
      volumes:
        - name: shm
          hostPath: {path: /dev/shm, type: Directory}
