{{- /*
The pods of chart 0.3 become unready if a peer stops while etcd is away. They would then be replaced
together, and lose their values. So this hook first asks etcd, with their image and settings.
*/}}
{{- if and (include "p2pkv.enabled" .) .Release.IsUpgrade }}
{{- with $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "p2pkv.name" .) }}
{{- $pod := $running.spec.template.spec }}
{{- $node := first $pod.containers }}
{{- if and (eq (int ($node.readinessProbe).failureThreshold) 3) (gt (int $running.status.numberReady) 1) }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "p2pkv.etcdName" $ }}-answers
  labels: {{- include "p2pkv.labels" $ | nindent 4 }}
  annotations:
    helm.sh/hook: pre-upgrade
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded,hook-failed
spec:
  backoffLimit: 0
  template:
    # The nodes' labels take the pod through the network policies that admit them to etcd.
    metadata: {{- pick $running.spec.template.metadata "labels" "annotations" | toYaml | nindent 6 }}
    spec:
      {{- omit $pod "containers" "restartPolicy" | toYaml | nindent 6 }}
      restartPolicy: Never
      containers:
        - name: check
          {{- pick $node "image" "imagePullPolicy" "env" "envFrom" "volumeMounts" "securityContext" | toYaml | nindent 10 }}
          resources:
            requests: {cpu: 10m}
            limits: {memory: 256Mi}
          command:
            - python
            - -c
            - |
              import asyncio
              from p2pkv.config import NodeConfig, load
              from p2pkv.etcd.client import EtcdClient

              async def ask(config):
                  async with EtcdClient(config.etcd) as etcd:
                      await etcd.get(f"/p2pkv/{config.cluster}/meta".encode())

              asyncio.run(ask(load(NodeConfig, {})))
{{- end }}
{{- end }}
{{- end }}
