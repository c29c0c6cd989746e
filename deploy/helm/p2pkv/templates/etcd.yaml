{{- if and (include "p2pkv.enabled" .) (include "p2pkv.ownEtcd" .) }}
{{- $name := include "p2pkv.etcdName" . }}
{{- $labels := include "p2pkv.etcdLabels" . }}
{{- $etcd := .Values.etcd }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true  # The members must find each other to become ready.
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379}
    - {name: peer, port: 2380}
    - {name: empty, port: 2381}
---
# This address outlasts the pods. After all are replaced, a host's DNS cache could otherwise keep its
# node from etcd for longer than the other nodes wait for it. A name that began with p2pkv would
# put P2PKV_ variables into other pods.
apiVersion: v1
kind: Service
metadata:
  name: any-{{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  selector: {{- $labels | nindent 4 }}
  ports:
    - {name: client, port: 2379}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- $labels | nindent 6 }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- $labels | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- $labels | nindent 14 }}
    - ports: [{port: 2379}]
      {{- /* No selector matches a pod in the host's network, so there only the password protects. */}}
      {{- if not .Values.hostNetwork }}
      from:
        - podSelector:
            matchLabels: {{- include "p2pkv.labels" . | nindent 14 }}
      {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: 3
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  # A rolling update would stop members while the nodes restart, and even while another is down.
  updateStrategy: {type: OnDelete}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "p2pkv.strings" (merge (fromYaml $labels) (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: data
    spec:
      {{- include "p2pkv.pod" . | nindent 6 }}
      nodeSelector: {{- include "p2pkv.strings" $etcd.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml ($etcd.tolerations | default .Values.tolerations) | nindent 8 }}
      # This is only preferred, so that the chart also installs on fewer than three hosts.
      affinity:
        podAntiAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $key, $weight := dict "kubernetes.io/hostname" 100 "topology.kubernetes.io/zone" 50 }}
            - weight: {{ $weight }}
              podAffinityTerm:
                topologyKey: {{ $key }}
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
            {{- end }}
      containers:
        - name: etcd
          {{- include "p2pkv.container" . | nindent 10 }}
          command: [python, -m, p2pkv.etcd_member]
          args:
            - --host=$(POD).{{ include "p2pkv.etcdDomain" . }}
            - --bind=$(ADDRESS)
            - --data=/data
            {{- range include "p2pkv.etcdHosts" . | fromJsonArray }}
            - {{ . }}
            {{- end }}
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            - {name: ADDRESS, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            - {name: ROOT_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: rootPassword}}}
            - {name: NODES_PASSWORD, valueFrom: {secretKeyRef: {name: {{ $name }}, key: password}}}
          ports:
            - {name: client, containerPort: 2379}
          resources: {{- toYaml ($etcd.resources | default dict) | nindent 12 }}
          # There is no liveness probe, since the command itself restarts an etcd that hangs.
          readinessProbe:
            httpGet: {path: /health, port: client}
            periodSeconds: 5
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /data}
  {{- if $etcd.storageClass }}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        storageClassName: {{ quote $etcd.storageClass }}
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
  {{- else }}
      volumes:
        - {name: data, emptyDir: {}}
  {{- end }}
{{- end }}
