{{- /* The index may take 1/8 of what values have. */}}
{{- $sharedMiB := mul .Values.memoryGiB 1152 }}
{{- $memoryMiB := add $sharedMiB (mul .Values.memoryGiB 16) 1024 }}
{{- /* A MiB of index for each GiB of blocks of 64 KiB, and buffers for each drive. */}}
{{- $memoryMiB = add $memoryMiB .Values.disk.limitGiB (mul 256 (len .Values.disk.paths)) }}
{{- $user := int .Values.user }}
apiVersion: apps/v1
kind: DaemonSet
metadata:
  name: {{ include "p2pkv.name" . }}
  labels: {{- include "p2pkv.labels" . | nindent 4 }}
spec:
  selector:
    matchLabels: {{- include "p2pkv.labels" . | nindent 6 }}
  minReadySeconds: {{ .Values.minReadySeconds }}
  updateStrategy:
    type: RollingUpdate
    # No surge: two nodes cannot have one id.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  template:
    metadata:
      labels: {{- include "p2pkv.labels" . | nindent 8 }}
      annotations:
        checksum/config: {{ include (print .Template.BasePath "/config.yaml") . | sha256sum }}
        {{- with .Values.podAnnotations }}{{ toYaml . | nindent 8 }}{{ end }}
    spec:
      # Longer than drain_timeout_s: on SIGTERM a node hands its buckets over.
      terminationGracePeriodSeconds: {{ add (include "p2pkv.drainSeconds" .) 30 }}
      # A Service named p2pkv-data would set P2PKV_DATA_PORT.
      enableServiceLinks: false
      automountServiceAccountToken: false
      {{- if .Values.hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      {{- with .Values.image.pullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      nodeSelector: {{- toYaml .Values.nodeSelector | nindent 8 }}
      tolerations: {{- toYaml .Values.tolerations | nindent 8 }}
      # `kubectl drain` leaves a DaemonSet's pods alone; this label on a host ends its node.
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{key: p2pkv/drain, operator: DoesNotExist}]
      securityContext:
        runAsNonRoot: {{ ne $user 0 }}
        runAsUser: {{ $user }}
        runAsGroup: {{ $user }}
        fsGroup: {{ $user }}
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: node
          image: {{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
          args: [node, --log-format=json]
          envFrom:
            - configMapRef: {name: {{ include "p2pkv.name" . }}-client}
            - configMapRef: {name: {{ include "p2pkv.name" . }}-node}
          env:
            - {name: P2PKV_NODE_ID, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: P2PKV_BIND, valueFrom: {fieldRef: {fieldPath: status.podIP}}}
            {{- if .Values.disk.statePath }}
            - {name: XDG_STATE_HOME, value: /var/lib}
            {{- end }}
            {{- with .Values.etcd.userSecret }}
            - {name: P2PKV_ETCD__USER, valueFrom: {secretKeyRef: {name: {{ . }}, key: username}}}
            - {name: P2PKV_ETCD__PASSWORD, valueFrom: {secretKeyRef: {name: {{ . }}, key: password}}}
            {{- end }}
          ports:
            {{- range $name, $port := .Values.ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
          # Values, index and process. All of /dev/shm that the node takes is charged here.
          resources:
            requests: {memory: {{ $memoryMiB }}Mi, cpu: {{ quote .Values.cpu }}}
            limits: {memory: {{ $memoryMiB }}Mi}
          startupProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 60
          # Patient, since a restart empties the node. It does not depend on etcd.
          livenessProbe:
            httpGet: {path: /live, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          # No subPath, with which a changed key would not arrive.
          volumeMounts:
            - {name: shm, mountPath: /dev/shm}
            - {name: key, mountPath: /etc/p2pkv, readOnly: true}
            {{- if .Values.etcd.tlsSecret }}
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
          secret: {secretName: {{ .Values.keySecret }}, defaultMode: 288}  # 0440
        {{- with .Values.etcd.tlsSecret }}
        - name: etcd
          secret: {secretName: {{ . }}, defaultMode: 288}
        {{- end }}
        {{- with .Values.disk.statePath }}
        - name: state
          hostPath: {path: {{ quote . }}, type: Directory}
        {{- end }}
        {{- range $number, $path := .Values.disk.paths }}
        - name: disk-{{ $number }}
          hostPath: {path: {{ quote $path }}, type: Directory}
        {{- end }}
