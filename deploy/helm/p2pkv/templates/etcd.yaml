{{- if and (include "p2pkv.enabled" .) (include "p2pkv.ownEtcd" .) }}
{{- $name := include "p2pkv.etcdName" . }}
{{- $labels := include "p2pkv.etcdLabels" . }}
{{- $etcd := .Values.etcd }}
{{- $domain := include "p2pkv.etcdDomain" . }}
{{- $members := int (include "p2pkv.etcdMembers" .) }}
{{- $data := include "p2pkv.etcdData" . }}
{{- include "p2pkv.refuseSkippedSteps" . }}
{{- $volume := include "p2pkv.etcdVolume" . }}
{{- if and (not $volume) $etcd.storageClass }}
{{- fail "etcd.volume = false: etcd.storageClass asks for a volume; remove one of them" }}
{{- end }}
{{- include "p2pkv.refuseSecondEtcd" . }}
{{- if and (not $volume) (gt $members 1) }}
{{- fail "etcd.members = 3: needs volumes, since a member that loses its data does not join again; set etcd.storageClass" }}
{{- end }}
{{- $peers := list }}
{{- range until $members }}
{{- $peers = append $peers (printf "%s-%d=https://%s-%d.%s:2380" $name . $name . $domain) }}
{{- end }}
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
{{- if gt $members 1 }}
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
{{- end }}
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
      {{- /* No selector matches a pod in the host's network, so there only the certificates protect. */}}
      {{- if not .Values.hostNetwork }}
      from:
        - podSelector:
            matchLabels: {{- include "p2pkv.labels" . | nindent 14 }}
      {{- end }}
---
# A Deployment could run two pods for one member, which would split the cluster.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{- $labels | nindent 4 }}
spec:
  replicas: {{ $members }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel
  # Without a volume, a rolling update could empty etcd just while a node restarts.
  updateStrategy: {type: {{ if $volume }}RollingUpdate{{ else }}OnDelete{{ end }}}
  selector:
    matchLabels: {{- $labels | nindent 6 }}
  template:
    metadata:
      labels: {{- include "p2pkv.strings" (merge (fromYaml $labels) (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes: {{ $data }}
    spec:
      {{- include "p2pkv.pod" . | nindent 6 }}
      nodeSelector: {{- include "p2pkv.strings" $etcd.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml ($etcd.tolerations | default .Values.tolerations) | nindent 8 }}
      affinity:
        {{- with include "p2pkv.strings" .Values.nodeSelector | fromYaml }}
        # On a host without a node, etcd and a node do not fail together.
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $label, $value := . }}
            - weight: 100
              preference:
                matchExpressions: [{key: {{ quote $label }}, operator: NotIn, values: [{{ quote $value }}]}]
            {{- end }}
        {{- end }}
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- $labels | nindent 18 }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {{- $labels | nindent 20 }}
      containers:
        - name: etcd
          image: {{ $etcd.image | default .Chart.Annotations.etcdImage | quote }}
          {{- include "p2pkv.container" list | nindent 10 }}
          command:
            - /usr/local/bin/etcd
            - --name=$(POD)
            - --data-dir=/data/etcd
            - --initial-cluster={{ join "," $peers }}
            - --listen-peer-urls=https://0.0.0.0:2380
            - --initial-advertise-peer-urls=https://$(POD).{{ $domain }}:2380
            - --peer-client-cert-auth
            - --peer-trusted-ca-file=/tls/ca.crt
            - --peer-cert-file=/tls/tls.crt
            - --peer-key-file=/tls/tls.key
            {{- /* The nodes of chart 0.4 have no certificate. etcd can serve both kinds on one port. */}}
            - --listen-client-urls=https://0.0.0.0:2379{{ if $etcd.upgradeStep }},http://0.0.0.0:2379{{ end }}
            - --advertise-client-urls=https://$(POD).{{ $domain }}:2379
            - --client-cert-auth
            - --trusted-ca-file=/tls/ca.crt
            - --cert-file=/tls/tls.crt
            - --key-file=/tls/tls.key
            - --listen-metrics-urls=http://0.0.0.0:2381
            - --auto-compaction-retention=30m
            - --snapshot-count=10000  # This bounds the log that etcd keeps in memory.
          env:
            - {name: POD, valueFrom: {fieldRef: {fieldPath: metadata.name}}}
            # The operator makes this ConfigMap while a member that has lost its volume joins again.
            - name: ETCD_INITIAL_CLUSTER_STATE
              valueFrom: {configMapKeyRef: {name: {{ $name }}-join, key: state, optional: true}}
            # Members would otherwise call each other through a proxy that a webhook gives all pods.
            - {name: NO_PROXY, value: "*"}
            # With these, `kubectl exec POD -- etcdctl` needs no options.
            - {name: ETCDCTL_ENDPOINTS, value: "https://localhost:2379"}
            - {name: ETCDCTL_CACERT, value: /tls/ca.crt}
            - {name: ETCDCTL_CERT, value: /tls/tls.crt}
            - {name: ETCDCTL_KEY, value: /tls/tls.key}
          ports:
            - {name: client, containerPort: 2379}
            - {name: metrics, containerPort: 2381}
          resources: {{- toYaml ($etcd.resources | default dict) | nindent 12 }}
          # This does not depend on the other members.
          livenessProbe:
            httpGet: {path: /livez, port: metrics}
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: metrics}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: {{ $data }}, mountPath: /data}
            - {name: tls, mountPath: /tls, readOnly: true}
      volumes:
        - name: tls
          secret: {{- include "p2pkv.etcdCertificates" . | nindent 12 }}
  {{- if $volume }}
  volumeClaimTemplates:
    - metadata: {name: {{ $data }}}
      spec:
        {{- with $etcd.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 8Gi}
  {{- else }}
        - {name: {{ $data }}, emptyDir: {}}
  {{- end }}
{{- end }}
