{{- /*
Before the nodes of chart 0.4 are replaced, this hook waits until they have filled the new etcd. A
node that stopped sooner would lose its disk and its memory.
*/}}
{{- if and (include "p2pkv.enabled" .) (eq (int .Values.etcd.upgradeStep) 2) }}
{{- with $running := lookup "apps/v1" "DaemonSet" .Release.Namespace (include "p2pkv.name" .) }}
{{- $pod := $running.spec.template.spec }}
{{- $node := first $pod.containers }}
{{- if eq $running.spec.updateStrategy.type "OnDelete" }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "p2pkv.etcdName" $ }}-filled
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
          command: [python, -c, {{ $.Files.Get "files/wait_for_records.py" | quote }}]
{{- end }}
{{- end }}
{{- end }}
