# vLLM beside the release p2pkv, in its namespace. Put in a model, and an image by engine.Dockerfile.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: vllm
spec:
  replicas: 2
  selector:
    matchLabels: {app: vllm}
  template:
    metadata:
      labels: {app: vllm}
    spec:
      # A Service named vllm or p2pkv-data would otherwise set VLLM_PORT or P2PKV_DATA_PORT.
      enableServiceLinks: false
      tolerations: [{key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}]
      # Only the node's user can open the node's shared memory.
      securityContext:
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        runAsNonRoot: true
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: vllm
          image: vllm-with-p2pkv  # your vLLM image, after `pip install` of p2pkv
          command: [vllm, serve, MODEL]
          args:
            - --kv-transfer-config
            - '{"kv_connector": "P2PKVConnector", "kv_role": "kv_both"}'
          envFrom:
            - configMapRef: {name: p2pkv-client}  # the cluster's name and address, and the key's path
          env:
            # The image has no account for this user, but vLLM and torch need a name and a home.
            - {name: USER, value: vllm}
            - {name: HOME, value: /var/cache/vllm}
          ports: [{name: http, containerPort: 8000}]
          readinessProbe:
            httpGet: {path: /health, port: http}
          resources:
            limits: {nvidia.com/gpu: 1}
          securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: key, mountPath: /etc/p2pkv, readOnly: true}
            - {name: home, mountPath: /var/cache/vllm}
      volumes:
        - name: shm  # replaces the emptyDir that engines usually have there
          hostPath: {path: /dev/shm, type: Directory}
        - name: key
          secret: {secretName: p2pkv-key, defaultMode: 288}  # 0440
        - name: home
          emptyDir: {}
