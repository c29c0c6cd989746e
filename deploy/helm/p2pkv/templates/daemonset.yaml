{{- if include "p2pkv.enabled" . }}
{{- $hasFormerLimits := include "p2pkv.hasFormerLimits" . }}
{{- $indexMiB := include "p2pkv.metadataMiB" . | default (mul .Values.memoryGiB 128) }}
{{- $sharedMiB := add (mul .Values.memoryGiB 1024) $indexMiB }}
{{- $memoryMiB := add $sharedMiB (div $indexMiB 8) 1024 }}
{{- /* The disk has an index of its own, and buffers for each drive. */}}
{{- $diskIndexMiB := div (mul .Values.disk.limitGiB (empty $hasFormerLimits | ternary 4 3)) 3 }}
{{- $memoryMiB = add $memoryMiB $diskIndexMiB (mul 256 (len .Values.disk.paths)) }}
{{- $zones := .Values.zone | default dict }}
{{- $tag := kindIs "invalid" .Values.image.tag | ternary "" (include "p2pkv.text" .Values.image.tag) }}
{{- $further := .Values.resources | default dict }}
{{- if pick (merge (dict) ($further.requests | default dict) ($further.limits | default dict)) "cpu" "memory" }}
{{- fail "resources: the chart sets cpu and memory, from the values cpu and memoryGiB; remove them" }}
{{- end }}
{{- /* Other members of etcd restart no node, since the nodes have to fill the new etcd. */}}
{{- $settings := include (print .Template.BasePath "/config.yaml") . | replace (include "p2pkv.etcdEndpoints" .) "" }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "p2pkv.name" . }}
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
  {{- if not $hasFormerLimits }}
  annotations: {p2pkv/index-limits: "0.6"}
  {{- end }}
spec:
  selector:
    matchLabels: {{- include "p2pkv.labels" . | nindent 6 }}
  minReadySeconds: {{ include "p2pkv.minReadySeconds" . }}
  updateStrategy:
    type: {{ eq (int .Values.etcd.upgradeStep) 1 | ternary "OnDelete" "RollingUpdate" }}
    # No surge: two nodes cannot have one id.
    rollingUpdate: {maxUnavailable: {{ include "p2pkv.maxUnavailable" . }}, maxSurge: 0}
  template:
    metadata:
      labels: {{- include "p2pkv.strings" (merge (include "p2pkv.labels" . | fromYaml) (.Values.podLabels | default dict)) | nindent 8 }}
      annotations:
        checksum/config: {{ sha256sum $settings }}
        {{- with .Values.podAnnotations }}{{ include "p2pkv.strings" . | nindent 8 }}{{ end }}
    spec:
      # This is longer than drain_timeout_s, which limits what a node does after SIGTERM.
      terminationGracePeriodSeconds: {{ add (include "p2pkv.drainSeconds" .) 30 }}
      {{- include "p2pkv.pod" . | nindent 6 }}
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      nodeSelector: {{- include "p2pkv.strings" .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      # `kubectl drain` leaves a DaemonSet's pods alone; this label on a host ends its node.
      # Run `p2pkv drain` first if the node is not to come back.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: p2pkv/drain, operator: DoesNotExist}]
      containers:
        - name: node
          image: {{ .Values.image.repository }}:{{ $tag | default .Chart.AppVersion }}
          {{- with .Values.image.pullPolicy }}
          imagePullPolicy: {{ . }}
          {{- end }}
          {{- include "p2pkv.container" (and .Values.lockMemory (list "IPC_LOCK")) | nindent 10 }}
          args: [node, --log-format=json]
          envFrom:
            - configMapRef: {name: {{ include "p2pkv.name" . }}-client}
            - configMapRef: {name: {{ include "p2pkv.name" . }}-node}
            {{- if hasKey (include "p2pkv.config" . | fromJson) "etcd.password" }}
            - secretRef: {name: {{ include "p2pkv.name" . }}-node}
            {{- end }}
          env:
            - {name: P2PKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_BIND, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- with $zones.fromPodLabel }}
            - {name: P2PKV_ZONE, valueFrom: {fieldRef: {fieldPath: "metadata.labels['{{ . }}']"}}}
            {{- end }}
            {{- if $zones.byHost }}
            - {name: P2PKV_CONFIG, value: /etc/p2pkv-zones/$(P2PKV_HOST)}
            {{- end }}
            {{- if .Values.disk.statePath }}
            - {name: XDG_STATE_HOME, value: /var/lib}
            {{- end }}
            {{- with .Values.etcd.userSecret }}
            - {name: P2PKV_ETCD__USER, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: username}}}
            - {name: P2PKV_ETCD__PASSWORD, valueFrom: {secretKeyRef: {name: {{ quote . }}, key: password}}}
            {{- end }}
          ports:
            {{- range $name, $port := .Values.ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          # Values, index and process. All of /dev/shm that the node takes is charged here. What it
          # adopts stays charged to the pod before, but still needs the request.
          resources:
            requests: {memory: {{ $memoryMiB }}Mi, cpu: {{ quote .Values.cpu }}{{ include "p2pkv.furtherResources" $further.requests }}}
            limits: {memory: {{ $memoryMiB }}Mi{{ include "p2pkv.furtherResources" $further.limits }}}
          # A node answers once it has taken its memory, for which it gets 2 s for each GiB more.
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: {{ add 60 (div (mul 2 .Values.memoryGiB) 5) }}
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
            {{- if $zones.byHost }}
            - {name: zones, mountPath: /etc/p2pkv-zones, readOnly: true}
            {{- end }}
            {{- if or (include "p2pkv.ownEtcd" .) .Values.etcd.tlsSecret }}
            - {name: etcd, mountPath: /etc/p2pkv-etcd, readOnly: true}
            {{- end }}
            {{- if .Values.disk.statePath }}
            - {name: state, mountPath: /var/lib/p2pkv}
            {{- end }}
            {{- range $number, $path := .Values.disk.paths }}
            - {name: disk-{{ $number }}, mountPath: {{ quote $path }}}
            {{- end }}
      volumes:
        - name: shm
          {{- if eq .Values.sharedMemory "host" }}
          # Must have room for {{ $sharedMiB }}Mi. Its size is the host's to set: usually half the memory.
          hostPath: {path: /dev/shm, type: Directory}
          {{- else }}
          emptyDir: {medium: Memory, sizeLimit: {{ $sharedMiB }}Mi}
          {{- end }}
        - name: key
          secret: {secretName: {{ quote .Values.keySecret }}, defaultMode: 288}  # 0440
        {{- if $zones.byHost }}
        - name: zones
          configMap: {name: {{ include "p2pkv.name" . }}-zones}
        {{- end }}
        {{- if include "p2pkv.ownEtcd" . }}
        - name: etcd
          secret: {{- include "p2pkv.etcdCertificates" . | nindent 12 }}
        {{- end }}
        {{- with .Values.etcd.tlsSecret }}
        - name: etcd
          secret: {secretName: {{ quote . }}, defaultMode: 288}
        {{- end }}
        {{- with .Values.disk.statePath }}
        - name: state
          hostPath: {path: {{ quote . }}, type: Directory}
        {{- end }}
        {{- range $number, $path := .Values.disk.paths }}
        - name: disk-{{ $number }}
          hostPath: {path: {{ quote $path }}, type: Directory}
        {{- end }}
{{- end }}
