# What an engine's pod needs, in the nodes' namespace. As it is, its log says whether that works.
apiVersion: v1
kind: Pod
metadata:
  name: p2pkv-doctor
spec:
  restartPolicy: Never
  enableServiceLinks: false
  nodeSelector: {nvidia.com/gpu.present: "true"}
  tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
  securityContext:  # as the node
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    runAsNonRoot: true
    seccompProfile: {type: RuntimeDefault}
  containers:
    - name: doctor
      image: p2pkv:0.13.0
      args: [doctor]
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      envFrom:
        - configMapRef: {name: p2pkv-client}
      # With the chart's etcd.tlsSecret, also mount that on /etc/p2pkv-etcd; with etcd.userSecret,
      # set P2PKV_ETCD__USER and P2PKV_ETCD__PASSWORD.
      volumeMounts:
        - {name: shm, mountPath: /dev/shm}
        - {name: key, mountPath: /etc/p2pkv, readOnly: true}
  volumes:
    - name: shm  # in place of the emptyDir that engines usually have there
      hostPath: {path: /dev/shm, type: Directory}
    - name: key
      secret: {secretName: p2pkv-key, defaultMode: 288}  # 0440
